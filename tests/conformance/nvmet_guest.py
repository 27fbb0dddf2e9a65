"""A virtual machine whose unmodified Debian kernel runs an NVMe/TCP target (nvmet) on a loopback port."""

from __future__ import annotations

from pathlib import Path

from tests.conformance.guest import Guest
from tests.conformance.guest_image import make_image
from tests.support.addresses import free_port

NQN = "nqn.2014-08.org.example:akv-lab"
SERIAL = "AKVLAB01"
DISK_MEGABYTES = 64
# In load order. Dependencies are added automatically.
MODULES = (
    "virtio_pci",
    "virtio_net",
    "configfs",
    "crc32c_generic",
    "crct10dif_generic",
    "nvmet",
    "nvmet_tcp",
    "null_blk",
)


class NvmetGuest(Guest):
    """A guest that is ready once nvmet listens on `port`."""

    def __init__(self, cache: Path, run_dir: Path) -> None:
        init = Path(__file__).with_name("nvmet_init.sh").read_text()
        self.port = free_port("127.0.0.1")
        network = f"restrict=on,hostfwd=tcp:127.0.0.1:{self.port}-:4420"
        settings = f"lab.nqn={NQN} lab.serial={SERIAL} lab.megabytes={DISK_MEGABYTES}"
        super().__init__(make_image(cache, MODULES, init), run_dir, network, settings)

    def environment(self) -> dict[str, str]:
        """Return the environment variables that lab_tests reads."""
        return {
            "AKV_LAB_TRADDR": "127.0.0.1",
            "AKV_LAB_TRSVCID": str(self.port),
            "AKV_LAB_NQN": NQN,
            "AKV_LAB_SERIAL": SERIAL,
            "AKV_LAB_CONTROL": str(self.control),
            "AKV_LAB_PID": str(self.pid),
        }
