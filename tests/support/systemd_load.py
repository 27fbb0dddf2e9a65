"""Verified traffic on a `SystemdHost`. An ordinary user runs the client of /dist, even after upgrades."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.support.k8s.commands import wait_for
from tests.support.systemd_host import SystemdHost

_STATE = "/var/lib/engine"
_UNIT = f"""
[Service]
User=engine
StateDirectory=engine
ExecStart=/usr/bin/python3 /srv/engine/main.py {_STATE}
[Install]
WantedBy=multi-user.target
"""


class Load:
    """Starts the systemd unit `engine`, which restarts after a reboot but not after a failure."""

    def __init__(self, host: SystemdHost) -> None:
        self._host = host
        host.shell("useradd engine && usermod -aG inference engine")
        host.shell("python3 -m zipfile -e /dist/akv_client-*.whl /srv/engine")
        host.shell("cat >/srv/engine/main.py", Path(__file__).with_name("systemd_load_main.py").read_text())
        host.shell("cat >/etc/systemd/system/engine.service && systemctl enable --now engine", _UNIT)
        self.wait_hits()

    def wait_hits(self) -> None:
        """Wait for a round, begun after this call, in which all kept blocks and some new ones hit.

        Raises:
            AssertionError: The client has exited, or has read a wrong block at any time.
        """
        first = wait_for(self._report, "the client has stored its blocks")

        def hit_again() -> bool:
            report = self._report()
            before = first["perfect_rounds"] if report["life"] == first["life"] else 0
            return bool(report["perfect_rounds"] >= before + 2)

        try:
            wait_for(hit_again, "every block hits")
        finally:
            print(self._report())

    def _report(self) -> Any:
        state, *lines = self._host.shell(
            f"systemctl is-active engine || true; cd {_STATE}; ls wrong 2>/dev/null || cat report || true"
        ).splitlines()
        assert state == "active", "the client has ended"
        assert lines != ["wrong"], "the client has read a wrong block"
        return json.loads(lines[0]) if lines else None
