"""Output of the cluster, card and diagnostic commands. JSON schema: docs/reference/json.md."""

from __future__ import annotations

from collections import Counter
from typing import Any

from rich.console import Group, RenderableType

from akv.v1 import cluster_pb2
from clustercli.output import to_document
from clustercli.render.common import new_table, version_text
from clustercli.render.status import age_text
from controlplane.base.units import time_text

HEALTH_NAMES = {0: "healthy", 1: "sick", 2: "unknown"}


def members_document(response: cluster_pb2.GetMembersResponse) -> dict[str, Any]:
    document = to_document(response)
    del document["current"], document["epoch"], document["refusal"]
    return document


def cluster_document(response: cluster_pb2.GetClusterResponse) -> dict[str, Any]:
    """Build the `get_cluster` document, in which `etcd_quorum` describes voters only."""
    document = to_document(response)
    quorum = to_document(response.etcd_quorum)
    learners = quorum.pop("learners")
    return {**document, "etcd_quorum": quorum, "etcd_learners": learners}


def members_table(document: dict[str, Any]) -> RenderableType:
    table = new_table(
        f"etcd members of {document['cluster_name']}", ("host", "member id", "role", "state", "client URL")
    )
    for member in document["members"]:
        role = "learner" if member["learner"] else "voter"
        urls = ", ".join(member["client_urls"])
        leader_mark = " (leader)" if member["host"] == document["leader"] else ""
        table.add_row(member["host"] + leader_mark, member["member_id"], role, member["state"], urls)
    return table


def cluster_table(document: dict[str, Any]) -> RenderableType:
    table = new_table(
        f"cluster {document['name']}",
        ("host", "enabled", "card", "serial", "health_xdp", "since", "slot", "addresses", "reason"),
    )
    for host in document["hosts"]:
        name = host["host"] + (" (witness)" if host["witness"] else "")
        enabled = str(host["enabled"])
        for card in host["cards"] or [None]:
            table.add_row(name, enabled, *(_card_cells(card, document) if card else ()))
            name = enabled = ""
    quorum = document["etcd_quorum"]
    learners = f", {document['etcd_learners']} learning" if document["etcd_learners"] else ""
    summary = (
        f"leader {document['leader'] or 'unknown'}, etcd quorum of {quorum['members']}{learners}, "
        f"tolerates {quorum['tolerated_failures']} failures, slot plan {document['fingerprint']}"
    )
    hosts_by_version: dict[str, list[str]] = {}
    for host in document["hosts"]:
        hosts_by_version.setdefault(version_text(host), []).append(host["host"])
    versions = (f"release {version}: {', '.join(hosts)}" for version, hosts in hosts_by_version.items())
    return Group(table, *document["card_problems"], *versions, summary)


def _health_text(health: int, document: dict[str, Any]) -> str:
    name, status = HEALTH_NAMES.get(health, "?"), document.get("status")
    return f"stale (was {name}, {age_text(status)})" if status and status["stale"] else f"{health} {name}"


def _card_cells(card: dict[str, Any], document: dict[str, Any]) -> tuple[str, ...]:
    return (
        card["device"] + (" (stopped)" if card["state"] == "stopped" else ""),
        card["xdp_serial"],
        _health_text(card["health_xdp"], document),
        time_text(card["since"]),
        _slot(card),
        ", ".join(card["addresses"]),
        card["reason"],
    )


def cards_table(document: dict[str, Any]) -> RenderableType:
    """Render one row per card location, followed by any serial-check problems and card alarms."""
    table = new_table(
        f"cards of {document['cluster_name']}",
        ("serial", "joined", "slot", "host", "card", "health_xdp", "check", "addresses"),
    )
    remarks = []
    for card in document["cards"]:
        first = (card["xdp_serial"], str(card["join_seq"] or "no"), _slot(card))
        for location in card["places"] or [None]:
            table.add_row(
                *first, *(_location_cells(location, document) if location else ("no host lists it",))
            )
            first = ("", "", "")
            if location and location["check_text"]:
                remarks.append(f"{card['xdp_serial']}: {location['check']}: {location['check_text']}")
        remarks += [
            f"{alarm['subject']}: {alarm['name']}: {alarm['text']}"
            for alarm in document.get("status", {}).get("alarms", ())
            if alarm["subject"] == card["xdp_serial"] and alarm["name"].startswith("card-")
        ]
    return Group(table, *remarks, f"card limit {document['card_limit']}, slot plan {document['fingerprint']}")


def _location_cells(location: dict[str, Any], document: dict[str, Any]) -> tuple[str, ...]:
    device = location["device"] + ("" if location["in_use"] else " (not used)")
    state = "" if location["state"] in {"", "running"} else f" ({location['state']})"
    health = _health_text(location["health_xdp"], document) if location["in_use"] else ""
    return location["host"], device + state, health, location["check"], ", ".join(location["addresses"])


def _slot(card: dict[str, Any]) -> str:
    return (str(card["slot"]) if card["slot"] >= 0 else "none") + (" (draining)" if card["draining"] else "")


def forgotten_text(document: dict[str, Any]) -> str:
    slot = f"slot {document['freed_slot']} is free" if document["freed_slot"] >= 0 else "it had no slot"
    moved = ", ".join(document["moved_serials"])
    tail = f"; these cards moved: {moved}" if moved else "; no card moved"
    return f"Card {document['xdp_serial']} is forgotten: {slot}{tail}; slot plan {document['fingerprint']}"


def plan_table(document: dict[str, Any]) -> RenderableType:
    table = new_table(
        f"slot plan of {document['cluster_name']}",
        ("slot", "serial", "joined", "host", "health_xdp", "routable", "reason"),
    )
    for slot in document["slots"]:
        health = _health_text(slot["health_xdp"], document)
        table.add_row(
            _slot(slot),
            slot["xdp_serial"],
            str(slot["join_seq"]),
            slot["host"],
            health,
            "yes" if slot["routable"] else "no",
            slot["reason"] if not slot["routable"] else "",
        )
    summary = f"fingerprint {document['fingerprint']} for num_dbs {document['num_dbs']}"
    return Group(table, limit_text(document), summary)


def limit_text(document: dict[str, Any]) -> str:
    surplus = ", ".join(document["surplus_serials"])
    tail = f"; no slot for {surplus} (see clustercli cards limit --help)" if surplus else ""
    return f"The card limit is {document['card_limit']}{tail}"


def event_line(event: dict[str, Any]) -> str:
    when = time_text(event["time"])
    description = f"{event['kind']}  {event['subject']}: {event['text']}"
    return f"{event['number']:>5}  {when}  {event['host']}  {description}"


def doctor_document(response: cluster_pb2.CheckHostResponse) -> dict[str, Any]:
    """Build the `doctor` document, adding counts of failures and warnings."""
    counts = Counter(check.result for check in response.checks)
    return {
        "host": response.host,
        "failed": counts["failed"],
        "warnings": counts["warning"],
        "checks": [to_document(check) for check in response.checks],
    }


def doctor_table(document: dict[str, Any]) -> RenderableType:
    table = new_table(f"host {document['host']}", ("check", "result", "details", "fix"))
    for check in document["checks"]:
        table.add_row(check["name"], check["result"], check["text"], check["remedy"])
    verdict = "not ready" if document["failed"] else "ready"
    return Group(table, f"{verdict}; failed: {document['failed']}, warnings: {document['warnings']}")
