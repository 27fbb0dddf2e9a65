"""The alarms that follow from the gateways' reports. Pure functions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from akv.v1 import cache_pb2
from controlplane.base.units import format_bytes
from controlplane.model.alarm_names import CardAlarm
from controlplane.model.alarms import (
    AUTH_FAILED,
    CONNECTION_LIMIT,
    INCOMPATIBLE_VERSION,
    MAX_AGE_REMEDY,
    NO_MAX_AGE,
    SATURATED,
    SLOW,
    TLS_FAILED,
    TLS_REMEDY,
    Alarm,
)
from controlplane.model.namespaces import MAX_VALUE_SIZE, OversizedValue


def gateway_alarms(serials: Iterable[str], faults: Mapping[str, Mapping[str, int]]) -> Iterator[Alarm]:
    """Yield the warnings about cards that fail on the data path, which their exporters may not see.

    Args:
        serials: The cards to report on. Other serials are ignored, so that a gateway cannot create an
            unlimited number of alarms.
        faults: Number of gateways by serial and fault.
    """
    for serial in serials:
        counts = dict(faults.get(serial, {}))
        if saturated := counts.pop(SATURATED, 0):
            text = f"gateways whose transfers queue for the card: {saturated}"
            remedy = "check the throughput of the card's link and drive, or add cards"
            yield Alarm("warning", CardAlarm.SATURATED, serial, text, remedy)
        if slow := counts.pop(SLOW, 0):
            text = f"gateways that find the card slow: {slow}"
            remedy = "check the load on the card, its drive and link"
            yield Alarm("warning", CardAlarm.SLOW, serial, text, remedy)
        if counts:
            listed = ", ".join(f"{count} ({fault})" for fault, count in sorted(counts.items()))
            remedy = _unreachable_remedy(counts)
            text = f"gateways that cannot use the card: {listed}"
            yield Alarm("warning", CardAlarm.UNREACHABLE, serial, text, remedy)


def _unreachable_remedy(faults: Mapping[str, int]) -> str:
    if AUTH_FAILED in faults:
        return (
            "set dhchap_secret_file in each gateway.yaml to a copy of this host's AWC_DHCHAP_SECRET_FILE; if "
            "the secrets match, check that no other process answers at the card's address, or list a "
            "hardware card that cannot prove its identity in AWC_INSECURE_SKIP_VERIFY"
        )
    if TLS_FAILED in faults:
        return TLS_REMEDY
    if INCOMPATIBLE_VERSION in faults:
        return f"see the alarm {INCOMPATIBLE_VERSION}"
    if NO_MAX_AGE in faults:
        return MAX_AGE_REMEDY
    if CONNECTION_LIMIT in faults:
        return "raise the card's connection limit, which is --max-connections of a software card"
    return "check the card, the network and the firewall for the card's port; the gateways' logs have details"


def size_alarm(hostname: str, value: OversizedValue) -> Alarm:
    """Return the warning about a value that the gateway on `hostname` has not stored because of its size."""
    size = f" of {_size_text(value.value_bytes)}" if value.value_bytes else ""
    limit = "half of a card, or of the namespace's share of a card"
    if value.max_value_size:
        limit = f"max_value_size, which is {_size_text(value.max_value_size)}"
    text = f"a value{size} in namespace {value.namespace} was not stored, because it exceeds {limit}"
    return Alarm("warning", CardAlarm.VALUE_TOO_LARGE, hostname, text, _size_remedy(value))


def _size_text(size: int) -> str:
    return f"{size} bytes ({format_bytes(size)})"


def _size_remedy(value: OversizedValue) -> str:
    if not value.max_value_size:
        return "raise --capacity, or store smaller values"
    if value.value_bytes > MAX_VALUE_SIZE:
        return f"store smaller values, because max_value_size is at most {format_bytes(MAX_VALUE_SIZE)}"
    needed = value.value_bytes or "the size in the client's log"
    return (
        f"raise the gateway's max_value_size to at least {needed} (docs/guide/service.md#change-a-setting), "
        "or store smaller values"
    )


def gateway_refusal_alarms(summary: cache_pb2.ReportSummary) -> Iterator[Alarm]:
    """Yield the warnings about incompatible releases and oversized values from the gateways' reports."""
    for alarm in (*summary.version_alarms, *summary.size_alarms):
        yield Alarm("warning", alarm.name, alarm.subject, alarm.text, alarm.remedy)
