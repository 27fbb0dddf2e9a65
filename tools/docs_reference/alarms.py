"""The page of alarms, card faults and Prometheus alerts, from the places that define them."""

import inspect
import re
from collections.abc import Iterator

import yaml

from controlplane.model.alarm_names import CardAlarm, ClusterAlarm, PeerAlarm, ServerAlarm
from controlplane.server.health.local_io import EXPECTED_STATES, PROBLEM_STATES
from tools.docs_reference.source import ROOT, member_docstrings, prose, table

_INTRODUCTION = """\
# Alarms and alerts

`akv status` and `clustercli alarms` print each active alarm with its fix. An alarm ends by itself when its
cause is resolved. No problem on this page makes an engine's requests fail. At worst, the engine recomputes
its prompts.
"""
_GROUPS = {"a server": ServerAlarm, "cards": CardAlarm, "peers": PeerAlarm, "a cluster": ClusterAlarm}
_FAULTS_HEADER = ROOT / "dataplane/core/card/card_set.hpp"
_COMMENTED_ENUMERATOR = re.compile(r"((?:^  // .*\n)+)  (\w+),$", re.MULTILINE)
_RULES_FILE = ROOT / "deploy/helm/akv/files/alerts.yaml"


def page() -> Iterator[str]:
    yield _INTRODUCTION
    for subject, alarms in _GROUPS.items():
        yield f"## Alarms of {subject}\n\n{prose(inspect.getdoc(alarms) or '')}\n"
        yield table(("Alarm", "Meaning"), member_docstrings(alarms))
    yield from _card_faults()
    yield from _local_read_states()
    yield from _alerts()


def _card_faults() -> Iterator[str]:
    yield "## Card faults\n"
    yield (
        "A gateway reports a fault in its log and in the metric `xkv_gateway_storage_group_fault`. It keeps\n"
        "retrying, and uses the card again within 30 s of a repair.\n"
    )
    enum = _FAULTS_HEADER.read_text().partition("enum class CardFault")[2].partition("};")[0]
    faults = _COMMENTED_ENUMERATOR.findall(enum)
    rows = ((name.replace("_", "-"), comment.replace("// ", "")) for comment, name in faults)
    yield table(("Fault", "Cause and fix"), rows)


def _local_read_states() -> Iterator[str]:
    yield "## States of local reads\n"
    yield (
        "The metric `xkv_gateway_storage_group_local_reads` has the state `on` while the gateway reads a\n"
        "card's drives itself. In the other states, reads go through the card, which needs more CPU time.\n"
    )
    expected = ((state, cause, "") for state, cause in EXPECTED_STATES.items())
    problems = ((state, cause, fix) for state, (cause, fix) in PROBLEM_STATES.items())
    yield table(("State", "Cause", "Fix"), [*expected, *problems])


def _alerts() -> Iterator[str]:
    yield "## Prometheus alerts\n"
    yield (
        "A `critical` alert means that an engine has lost its cache. The guide shows how to\n"
        "[install the rules](../guide/monitor.md#scrape-the-metrics).\n"
    )
    for group in yaml.safe_load(_RULES_FILE.read_text())["groups"]:
        for rule in group["rules"]:
            annotations = rule["annotations"]
            summary = re.sub(r"\{\{ \$(?:labels\.)?(\w+).*?\}\}", _placeholder, annotations["summary"])
            yield f"### {rule['alert']}\n"
            yield f"`{rule['labels']['severity']}`: {summary} {prose(annotations['description'])}\n"


def _placeholder(match: re.Match[str]) -> str:
    return match[1].upper()
