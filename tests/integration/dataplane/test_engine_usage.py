"""An engine's meter against a real gateway: tokens by source, the time saved, and the history of engines."""

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from akv_client import Client
from akv_client.restore.prefill_cost import PrefillCost
from akv_client.usage.meter import Engine, Meter, Prompt

from controlplane.gateway.metrics import PREFIX, GatewayStatus
from dataplane.engine_history import HISTORY_FILE
from tests.support.dataplane import Dataplane, TestCard
from tests.support.procs import wait_until

ENGINE = Engine("llama", {"tensor parallel size": 1}, kv_bytes=1 << 30, min_tokens=256)
PARTS = {"sharding": "00000001", "weights": "00000001"}
PROMPT = Prompt(tokens=1000, cached=700, restored=range(100, 700), memory_end=200, own_end=400, prefix=1)


def start_engine(client: Client, ranks: int = 1, cost: PrefillCost | None = None) -> Meter:
    meter = Meter(client, cost or PrefillCost(), logging.getLogger("engine"))
    meter.announce(
        replace(ENGINE, settings={"tensor parallel size": ranks}), PARTS | {"sharding": f"{ranks:08x}"}
    )
    return meter


def run_prompt(meter: Meter) -> None:
    meter.count_prompt(PROMPT)
    meter.count_saving(PROMPT.restored)
    meter.flush()


def exported(dataplane: Dataplane, name: str) -> dict[str | None, float]:
    status = GatewayStatus(None, None, True, dataplane.status(), False, 0, 0)
    samples = (sample for family in status.collect() for sample in family.samples if sample.value)
    return {each.labels.get("source"): each.value for each in samples if each.name == PREFIX + name}


def measured_cost() -> PrefillCost:
    cost = PrefillCost()
    cost.record([PROMPT.restored], 3.0)
    return cost


@pytest.mark.parametrize(
    ("has_peers", "from_cards"), [(False, {"drives": 500}), (True, {"drives": 200, "peers": 300})]
)
def test_tokens_are_counted_by_source(tmp_path: Path, has_peers: bool, from_cards: dict[str, int]) -> None:
    peers: dict[str, Any] = {"storage_devices": [], "dynamic_devices": True, "cluster_hostname": None}
    with Dataplane(tmp_path, **peers if has_peers else {}) as dataplane, dataplane.client("chat") as client:
        run_prompt(start_engine(client))
        expected = {"engine": 100, "memory": 100, "computed": 300} | from_cards
        wait_until(lambda: exported(dataplane, "namespace_prompt_tokens_total") == expected, "the tokens")


def test_restores_are_priced_once_the_prefill_is_measured(tmp_path: Path) -> None:
    with Dataplane(tmp_path) as dataplane, dataplane.client("chat") as client:
        cost = PrefillCost()
        meter = start_engine(client, cost=cost)
        run_prompt(meter)
        cost.record([PROMPT.restored], 3.0)
        run_prompt(meter)
        wait_until(
            lambda: exported(dataplane, "namespace_prefill_saved_seconds_total") == {None: 6}, "the time"
        )


def test_history_outlasts_a_restart_and_ends_with_a_clear(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with Dataplane(tmp_path) as dataplane:
        dataplane.apply([TestCard("A")])
        with dataplane.client("chat") as client, dataplane.client("idle") as idle:
            start_engine(idle)
            run_prompt(start_engine(client, cost=measured_cost()))
            [use] = wait_until(lambda: dataplane.status().model_uses, "the history")
            assert (use.namespace, use.model) == ("chat", "llama")

    with Dataplane(tmp_path) as dataplane, dataplane.client("chat") as client:
        dataplane.apply([TestCard("A")])
        assert dataplane.status().model_uses[0].last_used >= use.last_used
        with dataplane.client("other") as other:
            assert other.engine_history() == []

        start_engine(client, ranks=2)
        assert "tensor parallel size 1 → 2" in caplog.text
        [announced] = wait_until(lambda: dataplane.status().announcements, "the announcement")
        assert [change.after for change in announced.state.changes] == ["2"]

        run_prompt(start_engine(client))
        saved = wait_until(
            lambda: exported(dataplane, "namespace_prefill_saved_seconds_total").get(None), "the time"
        )
        assert saved == pytest.approx(3, rel=0.05)

        client.announce({})
        client.clear_namespace()
        wait_until(lambda: not client.engine_history(), "the end of the history")


def test_history_has_a_job_that_ends_right_after_its_prompt(tmp_path: Path) -> None:
    with Dataplane(tmp_path) as dataplane:
        with dataplane.client("job") as client:
            run_prompt(start_engine(client))
        assert [use.namespace for use in wait_until(lambda: dataplane.status().model_uses, "the job")] == [
            "job"
        ]


def test_damaged_history_starts_anew(tmp_path: Path) -> None:
    with Dataplane(tmp_path) as dataplane, dataplane.client("chat") as client:
        run_prompt(start_engine(client))
        [file] = wait_until(lambda: list(tmp_path.rglob(HISTORY_FILE)), "the file")
    file.write_text('{"version": 1, "engines": [{')
    with Dataplane(tmp_path) as dataplane, dataplane.client("chat") as client:
        assert client.engine_history() == []
        run_prompt(start_engine(client))
        wait_until(client.engine_history, "the new history")
