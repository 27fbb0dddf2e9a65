"""Read card status and packet loss, through Prometheus or directly from the exporters.

Missing, stale or malformed data is reported as unknown, never as a card that is down.
"""

from __future__ import annotations

import asyncio
import json
import math
import ssl
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol
from urllib.parse import urlsplit

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

from controlplane.base.addresses import AddressError, canonical_host
from controlplane.base.http_connector import new_connector, read_body
from controlplane.cluster.monitoring.scrape_config import CARD_JOB, PING_JOB
from controlplane.health.card_cli import drive_error_text
from controlplane.security.credentials import CredentialsError
from controlplane.security.http_tls import HttpTls
from controlplane.security.pki import server_name

STATUS_METRIC = "xdp_service_status"
DRIVE_METRIC = "xdp_drive_failed"
LOSS_METRIC = "ping_loss_percent"
MAX_EXPORTER_BYTES = 1 << 20
# Line length is limited, because the Prometheus text parser takes quadratic time in the length of a line.
MAX_LINE_CHARACTERS = 4096
MAX_PROMETHEUS_BYTES = 8 << 20


@dataclass(frozen=True, slots=True)
class HostEndpoints:
    """HOST:PORT of a host's exporters, empty if it has none. `tls` selects HTTPS."""

    cards: str = ""
    ping: str = ""
    tls: bool = False


@dataclass(frozen=True, slots=True)
class HostSample:
    """The metrics of one host's cards.

    Attributes:
        status: xdp_service_status by serial.
        error: The reason why the metrics could not be read.
        drive_errors: The path and error of each failed drive, by serial.
    """

    status: Mapping[str, float]
    error: str | None = None
    drive_errors: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, order=True)
class PathLoss:
    """Packet loss (0 to 100) from host `source` to one data address of host `destination`."""

    source: str
    destination: str
    address: str
    percent: float


@dataclass(frozen=True, slots=True)
class MetricsSnapshot:
    """One reading of all metrics. Missing hosts and paths are unknown.

    Attributes:
        samples: Card status by host.
        loss: Packet loss by path.
        problem: Set if the whole source failed. Every sample then carries this error.
    """

    samples: Mapping[str, HostSample] = field(default_factory=dict)
    loss: tuple[PathLoss, ...] = ()
    problem: str | None = None


@dataclass(frozen=True, slots=True)
class Series:
    """One sample: its metric's name, its other labels, and its value."""

    name: str
    labels: Mapping[str, str]
    value: float


def unavailable_metrics(hosts: Mapping[str, HostEndpoints], problem: str) -> MetricsSnapshot:
    """Return the snapshot for a source that failed entirely."""
    samples = {host: HostSample({}, problem) for host, endpoints in hosts.items() if endpoints.cards}
    return MetricsSnapshot(samples, (), problem)


class HttpReadError(Exception):
    """An HTTP read failed. The message is stable for a given cause, so it can be deduplicated."""


class ResponseTooLargeError(HttpReadError):
    """The body exceeds the reader's size limit."""


class HttpReader:
    """HTTP client with connection reuse, a timeout and a size limit.

    Args:
        timeout: Seconds per request.
        max_bytes: Largest accepted body.
        tls: Credentials for https:// URLs, whose servers must be cluster hosts.
    """

    def __init__(self, timeout: float, max_bytes: int, tls: HttpTls | None = None) -> None:
        self._timeout = timeout
        self._max_bytes = max_bytes
        self._tls = tls
        self._session: aiohttp.ClientSession | None = None

    async def get(self, url: str, parameters: Mapping[str, str] | None = None) -> bytes:
        """Return the body of a 200 response. Raises HttpReadError."""
        if self._session is None:
            timeout = aiohttp.ClientTimeout(total=self._timeout)
            # Compression is disabled to rule out decompression bombs.
            self._session = aiohttp.ClientSession(
                connector=new_connector(self._timeout / 2),
                timeout=timeout,
                headers={"Accept-Encoding": "identity"},
                auto_decompress=False,
            )
        try:
            async with self._session.get(
                url, params=parameters, allow_redirects=False, **self._tls_options(url)
            ) as response:
                if response.status != 200:
                    raise HttpReadError(f"returned HTTP {response.status}")
                if (body := await read_body(response, self._max_bytes)) is None:
                    raise ResponseTooLargeError(f"returned more than {self._max_bytes} bytes")
                return body
        except TimeoutError:
            raise HttpReadError(f"timed out after {self._timeout:g} s") from None
        except aiohttp.ClientConnectorDNSError:
            raise HttpReadError("has a name that does not resolve") from None
        except (aiohttp.ClientSSLError, ssl.SSLError):
            raise HttpReadError(
                "failed the TLS handshake: it is not a host of this cluster, its name leads to another host, "
                "or it rejected our certificate"
            ) from None
        except CredentialsError:
            raise HttpReadError("cannot be queried: this host has no certificate") from None
        except (aiohttp.ClientError, ValueError, OSError):
            raise HttpReadError("is unreachable") from None

    def _tls_options(self, url: str) -> dict[str, Any]:
        if self._tls is None or not url.startswith("https:"):
            return {}
        return {"ssl": self._tls.context(), "server_hostname": server_name(urlsplit(url).hostname or "")}

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()


class MetricSource(Protocol):
    """Reads the metrics of many hosts at once."""

    async def read(self, hosts: Mapping[str, HostEndpoints]) -> MetricsSnapshot:
        """Read the metrics of `hosts`. Failures are reported in the result, not raised."""

    async def close(self) -> None:
        """Close open connections."""


class ExporterSource:
    """MetricSource that scrapes all exporters concurrently, each within `timeout` seconds.

    Parsing runs on threads, so that a large response cannot delay the renewal of the leader's lease.
    """

    def __init__(self, timeout: float, tls: HttpTls | None = None) -> None:
        self._reader = HttpReader(timeout, MAX_EXPORTER_BYTES, tls)

    async def read(self, hosts: Mapping[str, HostEndpoints]) -> MetricsSnapshot:
        with_cards = {
            host: _url(endpoints, endpoints.cards) for host, endpoints in hosts.items() if endpoints.cards
        }
        pinging = {
            host: _url(endpoints, endpoints.ping) for host, endpoints in hosts.items() if endpoints.ping
        }
        samples, losses = await asyncio.gather(
            asyncio.gather(*(self._scrape_cards(url) for url in with_cards.values())),
            asyncio.gather(*(self._scrape_ping(*item) for item in pinging.items())),
        )
        loss = tuple(sorted(path for paths in losses for path in paths))
        return MetricsSnapshot(dict(zip(with_cards, samples, strict=True)), loss)

    async def close(self) -> None:
        await self._reader.close()

    async def _scrape_cards(self, url: str) -> HostSample:
        try:
            return await asyncio.to_thread(parse_sample, await self._reader.get(url))
        except HttpReadError as problem:
            return HostSample({}, f"its exporter {problem}")

    async def _scrape_ping(self, host: str, url: str) -> tuple[PathLoss, ...]:
        """Return the loss measured by `host`, or nothing if its exporter is unavailable."""
        try:
            return await asyncio.to_thread(parse_loss, host, await self._reader.get(url))
        except HttpReadError:
            return ()


def _url(endpoints: HostEndpoints, endpoint: str) -> str:
    return f"{'https' if endpoints.tls else 'http'}://{endpoint}/metrics"


def parse_sample(body: bytes) -> HostSample:
    """Parse the card metrics from the Prometheus text format."""
    series = _parse_text(body)
    return (
        HostSample({}, "its exporter returned malformed metrics") if series is None else _card_sample(series)
    )


def _card_sample(series: Sequence[Series]) -> HostSample:
    status = ((item.labels.get("serial", ""), item.value) for item in series if item.name == STATUS_METRIC)
    drive_errors = {
        item.labels.get("serial", ""): drive_error_text(item.labels.get("error", "no details"))
        for item in series
        if item.name == DRIVE_METRIC and item.value == 1
    }
    return HostSample(unambiguous_status(status), drive_errors=drive_errors)


def parse_loss(host: str, body: bytes) -> tuple[PathLoss, ...]:
    """Parse ping_loss_percent from the Prometheus text format. Malformed input yields nothing."""
    paths = (path_loss(host, s.labels, s.value) for s in _parse_text(body) or () if s.name == LOSS_METRIC)
    return tuple(path for path in paths if path is not None)


def unambiguous_status(values: Iterator[tuple[str, float]]) -> dict[str, float]:
    """Map serials to values, omitting serials with NaN or conflicting values."""
    status: dict[str, float] = {}
    ambiguous: set[str] = set()
    for serial, value in values:
        if math.isnan(value) or status.get(serial, value) != value:
            ambiguous.add(serial)
        status[serial] = value
    return {serial: value for serial, value in status.items() if serial not in ambiguous}


def path_loss(host: str, labels: Mapping[str, str], value: float) -> PathLoss | None:
    """Validate one ping_loss_percent sample served by `host`. Return None if it is invalid.

    A different `source` label means that the exporter is using another host's targets file.
    """
    if labels.get("source") != host or not labels.get("destination") or not 0 <= value <= 100:
        return None
    try:
        return PathLoss(host, labels["destination"], canonical_host(labels.get("address", "")), value)
    except AddressError:
        return None


def _parse_text(body: bytes) -> list[Series] | None:
    """Parse the Prometheus text format. Return None if it is malformed."""
    try:
        text = body.decode("utf-8")
        if any(len(line) > MAX_LINE_CHARACTERS for line in text.split("\n")):
            return None
        families = text_string_to_metric_families(text)
        return [Series(s.name, s.labels, float(s.value)) for family in families for s in family.samples]
    except (ValueError, LookupError, OverflowError):
        return None


class PrometheusResponseError(ValueError):
    """A Prometheus response is malformed, unsuccessful or partial."""


class PrometheusSource:
    """MetricSource that reads everything with one instant query.

    Args:
        url: Base URL of Prometheus.
        timeout: Seconds per query.
        max_age: Samples older than this many seconds are ignored.
    """

    def __init__(self, url: str, timeout: float, max_age: float) -> None:
        self._url = url
        self._max_age = max_age
        self._timeout = timeout
        self._reader = HttpReader(timeout, MAX_PROMETHEUS_BYTES)

    async def read(self, hosts: Mapping[str, HostEndpoints]) -> MetricsSnapshot:
        try:
            try:
                return metrics_from_series(await self._query(), hosts)
            except ResponseTooLargeError:
                parts = await asyncio.gather(*(self._read_host(*item) for item in hosts.items()))
        except (HttpReadError, PrometheusResponseError) as problem:
            return unavailable_metrics(hosts, f"Prometheus at {self._url} {problem}")
        samples = {host: sample for part in parts for host, sample in part.samples.items()}
        return MetricsSnapshot(samples, tuple(sorted(path for part in parts for path in part.loss)))

    async def _read_host(self, host: str, endpoints: HostEndpoints) -> MetricsSnapshot:
        """Query a single host, so that an oversized response makes only that host's card health unknown."""
        try:
            return metrics_from_series(await self._query(host), {host: endpoints})
        except ResponseTooLargeError as problem:
            return unavailable_metrics({host: endpoints}, f"its exporters {problem}")

    async def _query(self, host: str | None = None) -> tuple[Series, ...]:
        parameters = {"query": build_query(self._max_age, host), "timeout": f"{self._timeout:g}s"}
        return parse_query_response(await self._reader.get(f"{self._url}/api/v1/query", parameters))

    async def close(self) -> None:
        await self._reader.close()


def build_query(max_age: float, host: str | None = None) -> str:
    """Build the PromQL query for card status and packet loss.

    Args:
        max_age: Maximum age of a sample in seconds. Without this filter, Prometheus would return a stale
            sample for five minutes.
        host: Select only this host's series. None selects all hosts.
    """
    only = "" if host is None else f",host={json.dumps(host)}"
    selectors = (
        f'up{{job=~"{CARD_JOB}|{PING_JOB}"{only}}}',
        f'{STATUS_METRIC}{{job="{CARD_JOB}"{only}}}',
        f'{DRIVE_METRIC}{{job="{CARD_JOB}"{only}}}',
        f'{LOSS_METRIC}{{job="{PING_JOB}"{only}}}',
    )
    return " or ".join(
        f"({selector} and (time() - timestamp({selector}) <= {max_age:g}))" for selector in selectors
    )


def parse_query_response(body: bytes) -> tuple[Series, ...]:
    """Parse an instant query response.

    Raises:
        PrometheusResponseError: Any part of the response is invalid.
    """
    try:
        document = json.loads(body)
    except (ValueError, RecursionError):
        raise PrometheusResponseError("returned invalid JSON") from None
    if not isinstance(document, dict) or document.get("status") != "success":
        raise PrometheusResponseError("reported a failed query")
    if document.get("warnings"):
        raise PrometheusResponseError(f"returned a partial result: {str(document['warnings'])[:200]}")
    data = document.get("data")
    if not isinstance(data, dict) or data.get("resultType") != "vector":
        raise PrometheusResponseError("did not return a vector")
    if not isinstance(data.get("result"), list):
        raise PrometheusResponseError("returned a vector that is not a list")
    return tuple(map(_series, data["result"]))


def _series(entry: Any) -> Series:
    labels = entry.get("metric") if isinstance(entry, dict) else None
    value = entry.get("value") if isinstance(entry, dict) else None
    if not isinstance(labels, dict) or not isinstance(value, list) or len(value) != 2:
        raise PrometheusResponseError("returned a malformed series")
    if not all(isinstance(part, str) for part in (value[1], labels.get("__name__"), *labels.values())):
        raise PrometheusResponseError("returned a non-string label or value")
    rest = {name: text for name, text in labels.items() if name != "__name__"}
    try:
        return Series(labels["__name__"], rest, float(value[1]))
    except ValueError:
        raise PrometheusResponseError(f"returned a non-numeric value: {value[1]!r:.40}") from None


def metrics_from_series(series: tuple[Series, ...], hosts: Mapping[str, HostEndpoints]) -> MetricsSnapshot:
    """Group the series by the `host` label that the generated scrape configuration adds."""
    samples = {host: _host_sample(host, series) for host, endpoints in hosts.items() if endpoints.cards}
    paths = (
        path_loss(item.labels["host"], item.labels, item.value)
        for item in _select(series, LOSS_METRIC, PING_JOB)
        if item.labels.get("host") in hosts
    )
    return MetricsSnapshot(samples, tuple(sorted(path for path in paths if path is not None)))


def _host_sample(host: str, series: tuple[Series, ...]) -> HostSample:
    up = [item.value for item in _select(series, "up", CARD_JOB) if item.labels.get("host") == host]
    if not up:
        return HostSample({}, "Prometheus has no fresh scrape of its exporter")
    if any(value != 1 for value in up):
        return HostSample({}, "Prometheus cannot scrape its exporter")
    return _card_sample(
        [item for item in series if (item.labels.get("job"), item.labels.get("host")) == (CARD_JOB, host)]
    )


def _select(series: tuple[Series, ...], name: str, job: str) -> Iterator[Series]:
    return (item for item in series if item.name == name and item.labels.get("job") == job)
