"""The overload benchmark counts what was restored, and notices a missed target."""

import pytest

from bench.overload import report
from bench.overload.cases import AKV, AT_LEAST, AT_MOST, UNIT
from bench.overload.testbed import restored_tokens
from bench.results import Result
from bench.vllm.emulated.results import Reply


def test_recomputed_tokens_are_not_restored() -> None:
    reply = Reply("", token_ids=[1, 2], external_tokens=960, computed_tokens=701)
    assert restored_tokens(reply, prompt_tokens=1000) == 300


@pytest.mark.parametrize(
    ("bound", "value", "is_missed"),
    [(AT_MOST, 9, False), (AT_MOST, 11, True), (AT_LEAST, 9, True), (AT_LEAST, 11, False)],
)
def test_verdicts(bound: str, value: float, is_missed: bool) -> None:
    result = Result(suite="overload")
    result.add("quantity", AKV, UNIT, value)
    result.add("quantity", bound, UNIT, 10)
    assert ("missed" in report.table(result)) == is_missed
