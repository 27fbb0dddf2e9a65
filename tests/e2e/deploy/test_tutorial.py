"""Runs the trial on one machine of docs/cluster/install.md."""

from pathlib import Path

import pytest

from tests.support.addresses import LoopbackNet
from tests.support.guide import follow_guide, open_terminal

VARYING = {
    r"\b[0-9a-f]{16}\b": "ID",
    r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\dZ": "TIME",
    r"leader host-\d": "leader HOST",
    # Banners that one slow probe causes. The page's own loops wait until no alarm stands.
    r"^WARNING (member-down|service-unreachable|peer-unreachable|card-cli-failed) .*": "",
}


@pytest.mark.timeout(700)
def test_three_hosts_survive_the_loss_of_one(short_path: Path, loopback_net: LoopbackNet) -> None:
    sections = {"cluster/install.md": ["Try it on one machine"]}
    replace = {
        "/tmp/three-hosts": str(short_path / "three"),
        "127.0.1.": loopback_net.host(1).removesuffix("1"),
    }
    environment = {
        "ETCD_UNSAFE_NO_FSYNC": "true",  # A slow disk would fail writes.
        # The page shows exact hit ratios, so a lookup must not skip a card because the machine is busy.
        "AKV_CONFIG_LOOKUP_TIMEOUT_MS": "2000",
    }
    with (
        follow_guide(sections, replace=replace, varying=VARYING) as guide,
        open_terminal(short_path, **environment) as terminal,
    ):
        guide.skip_build()
        while guide.remaining:
            guide.run(terminal)
