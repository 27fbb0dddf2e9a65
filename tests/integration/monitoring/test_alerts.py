"""The shipped alert rules."""

import re
from pathlib import Path

from tests.support.paths import REPO_ROOT
from tests.support.prometheus import RULES_FILE, alert_rules, run_promtool

CASES = Path(__file__).with_name("alerts_test.yaml")


def test_rules_fire_as_specified() -> None:
    run_promtool("check", "rules", RULES_FILE)
    run_promtool("test", "rules", CASES)


def test_every_alert_has_a_case_and_a_runbook() -> None:
    page = "docs/reference/alarms.md"
    sections = re.findall(
        r"(?m)^### (\w+)$", (REPO_ROOT / page).read_text().partition("\n## Prometheus alerts\n")[2]
    )
    runbooks = {rule["alert"]: rule["annotations"]["runbook"] for rule in alert_rules()}
    assert runbooks == {name: f"{page}#{name.lower()}" for name in sections}
    assert set(re.findall(r'alertname="(\w+)"', CASES.read_text())) == set(runbooks)
