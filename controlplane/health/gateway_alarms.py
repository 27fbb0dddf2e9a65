"""The alarms that follow from the gateways' reports. Pure functions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from akv.v1 import cache_pb2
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


def gateway_refusal_alarms(summary: cache_pb2.ReportSummary) -> Iterator[Alarm]:
    """Yield the warnings about incompatible releases and oversized values from the gateways' reports."""
    for alarm in (*summary.version_alarms, *summary.size_alarms):
        yield Alarm("warning", alarm.name, alarm.subject, alarm.text, alarm.remedy)
