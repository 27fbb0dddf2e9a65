"""Output of the namespace and drain commands."""

from __future__ import annotations

from typing import Any

from rich.console import Group, RenderableType

from clustercli.render.common import new_table, stored_text
from clustercli.render.status import GATEWAYS_UNKNOWN
from clustercli.render.tenants import tenant_section
from controlplane.base.units import format_bytes, time_text

_BEFORE_LISTING = "Only a clear of the whole namespace reaches what was stored before the tenant was listed."


def namespaces_table(document: dict[str, Any], *, all_tenants: bool = False) -> RenderableType:
    headings = ("name", "on the cards", "last cleared", "gateways with clients", "gateways behind", "models")
    table = new_table("namespaces", headings)
    for namespace in document["namespaces"]:
        cleared = time_text(namespace["cleared"]) or "-"
        counts = (
            "unknown" if n is None else str(n) for n in (namespace["gateways"], namespace["gateways_behind"])
        )
        models = (f"{use['model']}, last used {time_text(use['last_used'])}" for use in namespace["models"])
        table.add_row(namespace["name"], stored_text(namespace), cleared, *counts, "\n".join(models) or "-")
    notes = []
    if document["unnamed_bytes"]:
        size = format_bytes(document["unnamed_bytes"])
        notes.append(
            f"Another {size} belong to namespaces or tenants that are listed once a client uses them."
        )
    if document["unreported_cards"]:
        cards = ", ".join(document["unreported_cards"])
        notes.append(
            f"Sizes are unknown, because only running software cards report them. No report from: {cards}."
        )
    if document["gateways_unknown"]:
        notes.append(f"Namespaces may be missing: {GATEWAYS_UNKNOWN}.")
    return Group(table, *tenant_section(document["tenants"], lists_all=all_tenants), *notes)


def cleared_text(entry: dict[str, Any], program: str = "clustercli") -> str:
    name, tenant = entry["name"], entry.get("tenant")
    text = f"Tenant {tenant} of namespace {name} is cleared." if tenant else f"Namespace {name} is cleared."
    if entry["used"] is None:
        cause = entry["doubt"] or "the host runs an earlier release"
        text += f" The name could not be checked, because {cause}; {_name_advice(entry, program)}."
    elif entry["gateways"] != 0:
        text += f" `{program} namespace list` shows whether any gateway is still behind."
    if tenant:
        text += (
            f"\n{_BEFORE_LISTING}"
            "\nA running engine still has the tenant's prompts in its own GPU cache. Give the tenant a new "
            "cache_salt, or reset that cache."
        )
    return text


def unused_text(entry: dict[str, Any], program: str) -> str:
    name, tenant = entry["name"], entry.get("tenant")
    subject = f"tenant {tenant!r} of namespace {name!r}" if tenant else f"namespace {name!r}"
    text = f"no client has used the {subject}, so its clear is recorded but reaches no block"
    text += f"; {_name_advice(entry, program)}"
    return f"{text}. {_BEFORE_LISTING}" if tenant else text


def _name_advice(entry: dict[str, Any], program: str) -> str:
    if similar := entry["similar_names"]:
        kind = "tenants" if similar[0]["tenant"] else "namespaces"
        return f"similar {kind}: {', '.join(repr(row['tenant'] or row['name']) for row in similar)}"
    return f"see the names in `{program} namespace list`"


def unmarked_text(path: str, reason: str, program: str) -> str:
    return (
        f"{program}: warning: {path} has no mark of the clear ({reason}), so a server with another --dir "
        "would serve its cleared blocks. Unless you have erased the drive, make it available and restart "
        "this server."
    )


def pruned_text(document: dict[str, Any]) -> str:
    text = f"Freed {document['freed']} records. {document['kept']} namespaces with clients keep their blocks."
    return f"{text} So do {document['kept_tenants']} of their tenants." if document["kept_tenants"] else text


def drain_text(document: dict[str, Any]) -> str:
    serial, progress = document["xdp_serial"], document["progress"]
    if not document["draining"]:
        return f"Card {serial} is not draining and takes new data."
    if progress is None:
        return (
            f"Card {serial} is draining, and its progress is unknown: {GATEWAYS_UNKNOWN}.\n"
            "Keep the card running; follow with --watch."
        )
    confirmed, behind = document["gateways"], document["gateways_behind"]
    if not confirmed and not behind:
        advice = "No gateway is reporting, so data may not be moving; follow with --watch."
    elif behind:
        advice = "Waiting for the gateways to confirm; follow with --watch."
    elif progress["copies_pending"]:
        advice = "Copies are in progress; keep the card running."
    elif progress["copies_failed"]:
        advice = "Some copies failed. Those dialogs are lost with the card unless they have continued since."
    else:
        advice = "The dialogs used so far are on other cards. Stop the card once the count no longer grows."
    return (
        f"Card {serial} is draining on {confirmed} of {confirmed + behind} gateways: "
        f"{_progress_text(progress)}.\n{advice}"
    )


def host_draining_text(document: dict[str, Any], seconds_left: float) -> str:
    cards = ", ".join(document["serials"])
    return f"Draining {cards}: {_progress_text(document['progress'])}; {seconds_left:.0f} s left"


def host_drained_text(document: dict[str, Any]) -> str:
    outcome = {
        "draining": _progress_text(document["progress"]),
        "idle": "the cluster is idle",
        "no_cards": "it has no card in service",
        "no_receiver": "no other host can take its dialogs, so they miss while it is down",
    }[document["state"]]
    verb = "Drained" if document["serials"] else "Did not drain"
    text = f"{verb} {document['host']}: {outcome}."
    if document["serials"]:
        text += "\nRestart the host now. The planned drain ends automatically."
    return text


def host_undrained_text(document: dict[str, Any]) -> str:
    text = f"Host {document['host']} has no planned drain."
    if document["serials"]:
        text += f" Still draining until `cards drain SERIAL --undo`: {', '.join(document['serials'])}."
    return text


def _progress_text(progress: dict[str, int] | None) -> str:
    if progress is None:
        return "progress unknown"
    return (
        f"{progress['blocks_moved']} blocks moved, {progress['copies_pending']} copies pending, "
        f"{progress['copies_failed']} failed"
    )
