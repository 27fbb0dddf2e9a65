"""Runs docs/get-started/three-hosts.md."""

from pathlib import Path

import pytest

from tests.support.addresses import LoopbackNet
from tests.support.guide import follow_guide, open_terminal

VARYING = {
    r"^release \S+ \(\S+\)": "RELEASE",
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}": "UUID",
    r"akv1\.\S+": "TOKEN",
    r"\b[0-9a-f]{16}\b": "ID",
    r"\d{4}-\d\d-\d\d \d\d:\d\d(:\d\d)?Z": "TIME",
    r"^ *\d+  TIME +host-\d ": "EVENT ",
    r" \(leader\)": "",
    r"leader host-\d": "leader HOST",
    r"host host-3 reports it as stopped|storage service is down.*": "REASON",
    # Banners that one slow probe causes. The page's own loops wait until no alarm stands.
    r"^WARNING (member-down|service-unreachable|peer-unreachable|card-cli-failed) .*": "",
}


@pytest.mark.timeout(700)
def test_three_host_tutorial(tmp_path: Path, loopback_net: LoopbackNet) -> None:
    replace = {
        "/tmp/three-hosts": str(tmp_path / "three"),
        "127.0.1.": loopback_net.host(1).removesuffix("1"),
        # The check of the disk's latency may fail on a loaded machine.
        "clustercli doctor\n": "clustercli doctor || [ $? = 1 ]\n",
    }
    with (
        follow_guide("three-hosts.md", replace=replace, varying=VARYING) as guide,
        open_terminal(tmp_path, ETCD_UNSAFE_NO_FSYNC="true") as terminal,  # A slow disk would fail writes.
    ):
        guide.skip_build()
        while guide.remaining:
            if guide.remaining[0].commands == "clustercli events\n":
                guide.poll(terminal)  # Events are written in the background.
            else:
                guide.run(terminal)
