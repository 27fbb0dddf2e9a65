"""Starts cards, storage hosts and gateways as real processes on loopback addresses."""

from __future__ import annotations

import random
import tempfile
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from pydantic import BaseModel, ValidationError

from akv.cli.local.card import LocalCard
from akv.cli.local.gateway import LocalGateway
from akv.cli.local.host import DEFAULT_PORTS, LocalHost
from akv.cli.local.process import DEFAULT_TIMEOUT, LocalClusterError, Process, wait_until
from akv.v1 import plan_pb2
from controlplane.base.files import write_atomically
from controlplane.base.programs import free_port
from controlplane.base.trusted_paths import make_trusted_directory
from controlplane.gateway.dataplane import plan_to_message
from controlplane.gateway.server_paths import length_problem
from controlplane.model.cards import RegistryEntry
from controlplane.model.nvme import DEFAULT_CARD_LIMIT, MAX_CARD_LIMIT, CardPath
from controlplane.model.plan import fixed_plan

_FIRST_GATEWAY_ADDRESS = 100
_DEFAULT_NUM_DBS = 128
_HTTP_PORTS = {"metrics": 9557, "dataplane_probes": 9558}


class _Network(BaseModel):
    """A random loopback /24 and the hosts' ports.

    Both are saved to a file, because etcd members must keep their URLs after a restart.
    """

    prefix: str
    ports: dict[str, int]

    @classmethod
    def load_or_create(cls, path: Path) -> Self:
        try:
            return cls.model_validate_json(path.read_bytes())
        except ValidationError as error:
            raise LocalClusterError(f"{path} is corrupt; delete {path.parent} to start over") from error
        except FileNotFoundError:
            rng = random.SystemRandom()
        prefix = f"127.{rng.randint(1, 254)}.{rng.randint(0, 254)}"
        network = cls(
            prefix=prefix, ports={key: free_port(f"{prefix}.1", port) for key, port in DEFAULT_PORTS.items()}
        )
        write_atomically(path, network.model_dump_json(), 0o644)
        return network


class LocalCluster:
    """A context manager that is ready when every gateway uses every card, and stops all processes on exit.

    Example:
        with LocalCluster(cards=4) as cluster, cluster.gateway.connect() as client:
            client.put([b"key"], [b"value"])
            cluster.cards[0].kill()

    Args:
        directory: Location of sockets, logs and data. Defaults to a temporary directory, deleted on exit.
        cards: Number of cards, or the capacity of each in bytes. With more than 8 cards, the cluster's card
            limit is raised to 64.
        capacity: Default card capacity in bytes.
        persistent: Back the cards with preallocated files, so that their data survives a restart.
        hosts: Number of storage hosts, each with a cluster service and an etcd member. With 0 there is no
            control plane and this object pushes plans to the dataplanes, which starts much faster.
        gateways: Number of gateways. The first listens on `directory/gateway.sock`.
        settings: Keys of gateway.yaml for all gateways.
        http: Make each gateway serve its metrics and health probes over HTTP.

    Raises:
        LocalClusterError: On entry, if a process fails to start.
    """

    def __init__(
        self,
        directory: Path | None = None,
        *,
        cards: int | Sequence[int] = 1,
        capacity: int = 256 << 20,
        persistent: bool = False,
        hosts: int = 0,
        gateways: int = 1,
        settings: Mapping[str, Any] | None = None,
        http: bool = False,
    ) -> None:
        self.cards: list[LocalCard] = []
        self.hosts: list[LocalHost] = []
        self.gateways: list[LocalGateway] = []
        self._requested_directory = directory
        self._capacity = capacity
        self._initial_capacities = [capacity] * cards if isinstance(cards, int) else cards
        self._persistent = persistent
        self._host_count = hosts
        self._gateway_count = gateways
        self._settings = dict(settings or {})
        self._http = http
        self._cards_added = 0

    def __enter__(self) -> Self:
        with ExitStack() as cleanup:
            directory = self._requested_directory or cleanup.enter_context(
                tempfile.TemporaryDirectory(prefix="akv-")
            )
            self.directory = Path(directory).absolute()
            self.log_dir = self.directory / "log"
            _check_directory_name(self.directory)
            _create_directory(self.directory)
            self._network = _Network.load_or_create(self.directory / "network.json")
            cleanup.callback(self._stop)
            self._start()
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._cleanup.close()

    @property
    def gateway(self) -> LocalGateway:
        """The first gateway."""
        return self.gateways[0]

    @property
    def processes(self) -> list[Process]:
        gateways = [process for gateway in self.gateways for process in (gateway.control, gateway.dataplane)]
        hosts = [process for host in self.hosts for process in (host.service, host.exporter)]
        return [*gateways, *hosts, *self.cards]

    def add_card(
        self, capacity: int | None = None, *, persistent: bool = False, options: Sequence[str] = ()
    ) -> LocalCard:
        """Start a card on the next host, round-robin. `wait_active` waits until the gateways use the card.

        Args:
            capacity: Bytes. Defaults to the cluster's `capacity`.
            persistent: Back this card with a file, even if the cluster is not `persistent`.
            options: Passed on to `LocalCard`.
        """
        position, host_index = divmod(self._cards_added, max(self._host_count, 1))
        self._cards_added += 1
        serial = f"L{host_index}P{position}"
        card = LocalCard(
            serial,
            device=f"xdp{position}",
            address=self._address(host_index + 1),
            capacity=capacity or self._capacity,
            state_dir=self._card_dir(host_index + 1),
            log_file=self.log_dir / f"card-{serial}.log",
            file=self.directory / f"{serial}.card" if persistent or self._persistent else None,
            options=options,
        )
        self.cards.append(card)
        self._start_card(card)
        for gateway in self.gateways:
            gateway.push_plan()
        return card

    def forget_card(self, card: LocalCard) -> None:
        """Stop a card and free its slot, which may move other cards. Requires `hosts=0`."""
        if self.hosts:
            raise ValueError("the cluster service owns the registry; use `clustercli cards forget`")
        self.cards.remove(card)
        card.stop()
        for gateway in self.gateways:
            gateway.push_plan()

    def add_gateway(self, **settings: Any) -> LocalGateway:
        """Start a gateway with extra gateway.yaml keys. Call `wait_active` to wait for its cards."""
        number = len(self.gateways) + 1
        defaults = {
            # This key is mandatory. Without hosts no control process runs, so a placeholder address suffices.
            "cluster_hostname": ",".join(host.endpoint for host in self.hosts) or self._address(1),
            "cluster_security": "insecure-loopback",
        }
        address = self._address(_FIRST_GATEWAY_ADDRESS + number)
        if self._http:
            defaults |= {key: f"{address}:{free_port(address, port)}" for key, port in _HTTP_PORTS.items()}
        settings = defaults | self._settings | settings
        num_dbs = settings.get("num_dbs", _DEFAULT_NUM_DBS)
        gateway = LocalGateway(
            f"gateway-{number}",
            # The directory name is short because the length of a Unix socket path is limited.
            directory=self.directory if number == 1 else self.directory / f"gw{number}",
            address=address,
            settings=settings,
            log_dir=self.log_dir,
            static_plan=None if self.hosts else lambda: self._static_plan(num_dbs),
        )
        self.gateways.append(gateway)
        self._start_gateway(gateway)
        return gateway

    def wait_active(self, cards: Collection[LocalCard] | None = None) -> float:
        """Wait until every running gateway uses exactly `cards` (default: all running cards).

        Returns:
            The elapsed time in seconds.
        """
        if cards is None:
            cards = [card for card in self.cards if card.running]
        serials = {card.serial for card in cards}
        gateways = [gateway for gateway in self.gateways if gateway.dataplane.running]
        return self.wait_until(
            lambda: all(gateway.active_cards() == serials for gateway in gateways),
            f"the gateways to use cards {sorted(serials)}",
        )

    def wait_until(
        self, condition: Callable[[], object], description: str, timeout: float = DEFAULT_TIMEOUT
    ) -> float:
        """Poll `condition` until it is true, for up to `timeout` seconds, and return the elapsed seconds.

        Raises:
            WaitTimeoutError: The deadline passed. The message quotes `description`.
            LocalClusterError: A process of the cluster has crashed.
        """
        started = time.monotonic()
        wait_until(condition, description, timeout, self.processes)
        return time.monotonic() - started

    def _start(self) -> None:
        for capacity in self._initial_capacities:
            self.add_card(capacity)
        if self._host_count:
            self._start_hosts()
        for _ in range(self._gateway_count):
            self.add_gateway()
        self.wait_active()

    def _start_card(self, card: LocalCard) -> None:
        card.start()

    def _start_gateway(self, gateway: LocalGateway) -> None:
        gateway.start()

    def _start_hosts(self) -> None:
        for number in range(1, self._host_count + 1):
            directory = self.directory / f"storage-{number}"
            ports = self._network.ports
            host = LocalHost(directory, self._address(number), ports, self._card_dir(number), self.log_dir)
            self.hosts.append(host)
            host.start()
        seed = self.hosts[0]
        for host in self.hosts:
            host.join(seed)
        voters = (self._host_count - 1) | 1  # The leader keeps the number of voters odd.
        self.wait_until(lambda: seed.get_cluster().etcd_quorum.members == voters, f"{voters} etcd voters")
        healthy = {card.serial: 0 for card in self.cards}
        self.wait_until(lambda: healthy.items() <= seed.card_health().items(), "all cards to be healthy")
        if len(self.cards) > DEFAULT_CARD_LIMIT:
            seed.set_card_limit(MAX_CARD_LIMIT)

    def _stop(self) -> None:
        for gateway in self.gateways:
            gateway.close()
        for host in self.hosts:
            host.close()
        for card in self.cards:
            card.resume()
        # Stop in parallel. If etcd members stopped one by one, the last members would wait for a lost quorum.
        # The cards come last, because the gateways write their backlogs to them.
        others = [process for process in self.processes if process not in self.cards]
        with ThreadPoolExecutor(len(self.processes) or 1) as pool:
            list(pool.map(Process.stop, others))
            list(pool.map(Process.stop, self.cards))

    def _static_plan(self, num_dbs: int) -> plan_pb2.Plan:
        cards = (
            (RegistryEntry(card.serial, card.nqn, "", 0), (CardPath("tcp", card.address, str(card.port)),))
            for card in self.cards
        )
        return plan_to_message(fixed_plan(cards, num_dbs), 0)

    def _address(self, number: int) -> str:
        return f"{self._network.prefix}.{number}"

    def _card_dir(self, host_number: int) -> Path:
        path = self.directory / f"cards-{host_number}"
        path.mkdir(mode=0o700, exist_ok=True)
        return path


def _check_directory_name(directory: Path) -> None:
    """Raise LocalClusterError if a path is too long for Unix sockets, or etcd cannot handle it."""
    if problem := length_problem(directory):
        raise LocalClusterError(problem)
    # etcd parses its log path as comma-separated URIs.
    if any(character in str(directory) for character in "#?%,"):
        raise LocalClusterError(f"cannot use {directory}; choose a path without '#', '?', '%' or ','")


def _create_directory(directory: Path) -> None:
    try:
        make_trusted_directory(directory, sudo_user=True)
    except OSError as error:
        raise LocalClusterError(str(error)) from error
