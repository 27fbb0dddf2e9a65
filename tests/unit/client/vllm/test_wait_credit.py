"""The engine's waits are bounded by a fixed time plus a fraction of the elapsed time."""

from akv_client.vllm.wait_credit import WaitCredit


def test_idle_time_earns_no_more_than_the_maximum() -> None:
    credit = WaitCredit(max_seconds=1, fraction=1 / 4)
    credit.earn(1000)
    credit.charge(0.5)
    assert not credit.is_used_up
    credit.charge(0.5)
    assert credit.is_used_up


def test_long_wait_leaves_a_debt_of_at_most_the_maximum() -> None:
    credit = WaitCredit(max_seconds=1, fraction=1 / 4)
    credit.charge(1000)
    credit.earn(4)
    assert credit.is_used_up
    credit.earn(1)
    assert not credit.is_used_up
