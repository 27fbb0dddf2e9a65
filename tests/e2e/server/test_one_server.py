"""Runs the pages of docs/guide about one server. tests/systemd boots the installed unit."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.drives import loop_device, sparse_file
from tests.support.guide import follow_guide, open_terminal
from tests.support.installer import VENV
from tests.support.paths import REPO_ROOT
from tests.support.stand_in_engine import install_stand_in

DRIVE_BYTES = 128 << 20
VARYING = {
    r"up to [\d.]+ .iB": "up to SIZE",
    r"AKV[0-9A-F]{12} +[\d.]+ .iB": "SERIAL SIZE",
    r"(Hit ratio: +[\d.]+%|Health: +\w+) .*": r"\1",
}
# In namespaces of its own, the server can have the default paths and port.
PRIVATE_MACHINE = "mount -t tmpfs run /run; mount -t tmpfs -o size=256m state /var/lib; ip link set lo up"
STAND_INS = """
sudo() { "$@"; }
usermod() { :; }
"""


@pytest.fixture
def drives(tmp_path: Path) -> Iterator[tuple[Path, Path]]:
    with (
        loop_device(sparse_file(tmp_path / "first", DRIVE_BYTES)) as first,
        loop_device(sparse_file(tmp_path / "second", DRIVE_BYTES)) as second,
    ):
        yield first, second


@pytest.mark.root
@pytest.mark.gate
@pytest.mark.usefixtures("installer_venv")
def test_one_server_guide(drives: tuple[Path, Path], tmp_path: Path) -> None:
    sections = {
        "guide/start.md": ["Install", "Start the engine"],
        "guide/storage.md": ["Choose the drives"],
        "guide/service.md": ["Keep the cache running", "Start it at boot"],
    }
    installer = "deploy/install-akv.sh"
    replace = {
        "/mnt/nvme": "/var/lib/nvme",
        "/dev/nvme1n1": str(drives[0]),
        "/dev/nvme2n1": str(drives[1]),
        f"dist/{installer}": f"{installer} --root {tmp_path}/root --venv {VENV}",
    }
    unshare = ("unshare", "--mount", "--net")
    with (
        follow_guide(sections, replace=replace, varying=VARYING) as guide,
        # The page shows exact hit ratios, so a lookup must not skip a card because the machine is busy.
        open_terminal(REPO_ROOT, unshare, AKV_CONFIG_LOOKUP_TIMEOUT_MS="2000") as server,
        open_terminal(REPO_ROOT, ("nsenter", f"--target={server.pid}", "-m", "-n", "-w"), USER="me") as user,
    ):
        server.run(PRIVATE_MACHINE + STAND_INS)
        user.run(STAND_INS)
        guide.skip_build()

        # The engines tier starts the real vLLM.
        engine = install_stand_in(tmp_path, "vllm", "0.36.0")
        user.run(f"export PATH=$PATH:{engine.parent} PYTHONPATH=$PYTHONPATH:{engine.parent}")
        assert json.loads(guide.run(user).splitlines()[-1])["socket"] == "/run/akv/gateway.sock"
        user.run("mkdir /var/lib/nvme")
        assert "/var/lib/nvme/akv.card" in guide.run(user)
        user.run("test ! -e /var/lib/akv/akv.card")

        guide.start(server)
        note, report = user.run("akv run vllm serve MODEL").splitlines()
        assert note.startswith("akv: adding")
        assert json.loads(report)["socket"] == "/run/akv/gateway.sock"
        line = user.run(f"HF_HOME={tmp_path}/hf akv run --print-docker vllm serve MODEL")
        assert "-v /run/akv/engines:/run/akv:ro" in line
        assert user.run("ls -A /run/akv/engines").split() == ["gateway.sock"]
        guide.run(user)  # akv replay
        guide.run(user)  # akv status

        assert "The drives keep their blocks" in server.press_ctrl_c()
        assert "usermod -aG inference" in guide.run(user)
        installed, original = (
            json.loads(user.run(f"cat {root}/var/lib/akv/drives.json")) for root in (tmp_path / "root", "")
        )
        assert installed == original | {"earlier": []}  # The test's root has not seen the trial's drive.


@pytest.mark.root
def test_containers_and_jobs_guide(tmp_path: Path) -> None:
    # The engines tier runs `akv verify` and a script with the real vLLM.
    sections = {"guide/service.md": ["Use a rented container", "Use Slurm"]}
    replace = {
        "akv verify  ": "wait $!",
        "/workspace": "/var/lib",
        "200G": "32M",
        "/local/": "/var/lib/",
    }
    install_stand_in(tmp_path, "vllm", "0.36.0")
    (tmp_path / "job.py").write_text("import akv_client; print(akv_client.__file__)")
    with (
        follow_guide(sections, replace=replace, varying={}) as guide,
        open_terminal(tmp_path, ("unshare", "--mount", "--net"), USER="me") as user,
    ):
        user.run(PRIVATE_MACHINE + '\nsrun() { "$@"; }')
        user.run(f"export PATH=$PATH:{tmp_path} PYTHONPATH=$PYTHONPATH:{tmp_path}")
        engine = guide.run(user)
        assert '"started"' in engine
        assert "is in /var/lib/akv.card, and may take up to 32 MiB" in engine
        job = guide.run(user)
        assert "is in /var/lib/me/akv/akv.card" in job
        assert "/akv/client/" in job
