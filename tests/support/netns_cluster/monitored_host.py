"""A storage host with its own Prometheus and ping exporter, as in production."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass, field

from tests.hosts import NetHost
from tests.support.netns_cluster.host import StorageHost, running
from tests.support.procs import Program, python_module, wait_until
from tests.support.prometheus import PORT, start_prometheus

PING_PORT = 9427
SCRAPE_SECONDS = 1.0
WINDOW_SECONDS = 3.0
_PING_OPTIONS = ("--interval", "0.25", "--window", str(WINDOW_SECONDS))


@dataclass
class MonitoredHost(StorageHost):
    """A host that reads metrics from Prometheus. A witness runs the witness exporter."""

    ping: Program | None = field(default=None, repr=False)
    prometheus: Program | None = field(default=None, repr=False)

    def configure(self, **extra: str) -> None:
        super().configure(
            AWC_METRICS="prometheus",
            AWC_PROMETHEUS_URL=f"http://{self.address}:{PORT}",
            AWC_SCRAPE_SECONDS=str(SCRAPE_SECONDS),
            AWC_DATA_ADDRESSES=self.address,
            **extra,
        )

    def spawn_exporter(self) -> Program:
        if not self.witness:
            return super().spawn_exporter()
        arguments = ("--listen", f"{self.address}:7891", "--name", self.name, *self.exporter_security)
        self.exporter = Program(
            self.wrap_command(python_module("controlplane.apps.akv_exporter", "witness", *arguments))
        )
        return self.exporter

    def spawn_all(self) -> list[Program]:
        started = super().spawn_all()
        if not running(self.ping):
            listen = ("--listen", f"{self.address}:{PING_PORT}")
            targets = ("--targets", str(self.monitoring_dir / "ping-targets.json"))
            arguments = (*listen, *targets, *_PING_OPTIONS, *self.exporter_security)
            command = python_module("controlplane.apps.akv_exporter", "ping", *arguments)
            self.ping = Program(self.wrap_command(command), name=f"ping-{self.name}")
            started += [] if self.exporters_wait else [self.ping]
        return started

    def start_prometheus(self) -> None:
        """Start Prometheus, if necessary, with the configuration that the service generated."""
        if running(self.prometheus):
            return
        config = self.monitoring_dir / "prometheus.yml"
        wait_until(config.exists, f"{config} is written", 30.0)
        data = self.directory / "prometheus"
        self.prometheus = start_prometheus(self.monitoring_dir, self.address, data, self.wrap_command)

    def drop_pings(self, *sources: NetHost) -> None:
        """Drop ICMP echo requests from these hosts, and nothing else."""
        rules = "".join(f"    ip saddr {source.address} icmp type echo-request drop\n" for source in sources)
        chain = f"  chain input {{\n    type filter hook input priority 0;\n{rules}  }}\n"
        self._nft(f"table inet pings {{\n{chain}}}\n")

    def allow_pings(self) -> None:
        self._nft("table inet pings\ndelete table inet pings\n")

    def _nft(self, script: str) -> None:
        command = ["ip", "netns", "exec", self.net.namespace, "nft", "-f", "-"]
        subprocess.run(command, input=script, text=True, check=True, capture_output=True, timeout=20)

    def processes(self) -> list[Program]:
        monitors = [p for p in (self.ping, self.prometheus) if p is not None and running(p)]
        return [*super().processes(), *monitors]

    def kill_all(self) -> None:
        for program in (self.prometheus, self.ping):
            if program is not None:
                program.kill()
        super().kill_all()
