"""The verdicts of `akv verify`, from made-up measurements."""

import re
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from akv_client.identity.verification import EngineInfo, TokenSources, VerificationReport

from akv.cli.verify.evidence import INVALID_LOGPROB, Case, EngineKind, Evidence, Replica, Run, Step
from akv.cli.verify.outputs import distance
from akv.cli.verify.prompts import make_prompt, plan_lengths
from akv.cli.verify.verdicts import Status, Verdict, judge
from tests.support.akv_command import run_akv

WHOLE = 2048
NAN = -INVALID_LOGPROB
ENGINE = EngineInfo(
    version="0.36.0",
    dtype="bfloat16",
    fingerprint={"weights": "a", "dtype": "b"},
    vocabulary=1000,
    block_tokens=16,
    max_tokens=4096,
    device_capacity=10_000,
    loads=True,
    stores=True,
)
HASHING = replace(ENGINE, fingerprint={})


def run(
    shift: float = 0, seconds: float = 1, *, connected: bool = True, load_failed: bool = False, **sources: int
) -> Run:
    report = VerificationReport(ENGINE, TokenSources(**sources), connected, load_failed, storing=False)
    return Run([Step("a", {"a": -1 - shift, "b": -2 - shift})], seconds, report)


def healthy(server: str = "one") -> Case:
    return Case(
        server,
        WHOLE + 8,
        computed=[run(0.02, seconds=5)],
        resumed=[run(device=WHOLE)] * 2,
        restored=[run(cards=WHOLE)] * 2,
        decoy=run(3),
    )


def verdicts(*cases: Case, stress: list[Case] | None = None, error: str | None = None) -> dict[str, Verdict]:
    replicas = {case.server: Replica(case.server, "model", run().report) for case in cases}
    return judge(Evidence(list(replicas.values()), list(cases), stress, error))


def passed(results: dict[str, Verdict]) -> set[str]:
    return {name for name, verdict in results.items() if verdict.status is Status.PASSED}


def assert_failed(verdict: Verdict, cause: str) -> None:
    assert verdict.status is Status.FAILED
    assert cause in (verdict.cause or "")


def test_one_healthy_server_passes_all_that_applies() -> None:
    results = verdicts(healthy())
    assert passed(results) == {"connection", "source", "outputs", "speed"}
    assert passed(results) == {name for name, verdict in results.items() if verdict.applies}


@pytest.mark.parametrize("report", [None, run(connected=False).report])
def test_nothing_passes_without_evidence(report: VerificationReport | None) -> None:
    results = judge(Evidence([Replica("one", "model", report)], stress=[]))
    assert results["connection"].status is Status.FAILED
    assert not passed(results)


@pytest.mark.parametrize("other", [ENGINE, HASHING])
def test_server_that_still_hashes_its_weights_is_undecided(other: EngineInfo) -> None:
    reports = [replace(run().report, engine=engine) for engine in (HASHING, other)]
    results = judge(Evidence([Replica("one", "m", reports[0]), Replica("two", "m", reports[1])]))
    assert {verdict.status for verdict in results.values()} == {Status.NOT_CHECKED}
    assert results["connection"].applies


def test_interrupted_test_keeps_its_findings_but_passes_no_measurement() -> None:
    case = replace(healthy(), restored=[run(2, cards=WHOLE)])
    results = judge(Evidence([Replica("one", "model", run().report)], [case], interrupted=True))
    assert passed(results) == {"connection"}
    assert verdicts(case)["speed"].detail in results["speed"].detail
    assert_failed(results["outputs"], "corrupted")


@pytest.mark.parametrize(
    ("restore", "outputs"),
    [(run(2, cards=WHOLE), Status.FAILED), (run(), Status.PASSED)],
    ids=["wrong", "miss"],
)
def test_prompt_at_a_chunk_boundary_needs_the_right_output_but_no_hit(restore: Run, outputs: Status) -> None:
    boundary = replace(healthy(), tokens=WHOLE, restored=[restore])
    results = judge(Evidence([Replica("one", "model", run().report)], [healthy()], boundaries=[boundary]))
    assert results["outputs"].status is outputs
    assert passed(results) >= {"source", "speed"}


def test_unfinished_test_keeps_only_its_failures() -> None:
    results = verdicts(replace(healthy(), restored=[run(2, cards=WHOLE)]), error="HTTP 500")
    assert not passed(results)
    assert_failed(results["outputs"], "corrupted")


@pytest.mark.parametrize(
    ("restore", "cause"),
    [
        (run(), "did not keep"),
        (run(cards=WHOLE // 2), "did not keep"),
        (run(device=WHOLE), "own memory"),
        (run(host=WHOLE), "own memory"),
        (run(load_failed=True), "could not be read"),
        (run(load_failed=True, connected=False), "gateway is stopped"),
    ],
)
def test_miss_is_explained_and_not_timed(restore: Run, cause: str) -> None:
    results = verdicts(replace(healthy(), restored=[restore]))
    assert_failed(results["source"], cause)
    assert results["speed"].status is Status.NOT_CHECKED
    assert ("outputs" in passed(results)) == bool(restore.report.sources.cards)


@pytest.mark.parametrize(
    ("resumed", "restored", "status"),
    [
        pytest.param([0, 0], [0, 0.09], Status.PASSED, id="one restore in another batch"),
        pytest.param([0, 0.2], [0.5, 0.6], Status.PASSED, id="noisy engine"),
        pytest.param([0, 0.2], [0, 2], Status.FAILED, id="one wrong restore on a noisy engine"),
        pytest.param([0, 0], [0.01, 0.01], Status.FAILED, id="slight damage in every restore"),
        pytest.param([0, NAN], [NAN, NAN], Status.FAILED, id="NaN that spreads to a reference"),
        pytest.param([0, 1], [0, 0], Status.NOT_CHECKED, id="noise that would hide wrong KV"),
    ],
)
def test_outputs_allow_for_the_engines_variation(
    resumed: list[float], restored: list[float], status: Status
) -> None:
    case = healthy()
    case.resumed = [run(shift, device=WHOLE) for shift in resumed]
    case.restored = [run(shift, cards=WHOLE) for shift in restored]
    assert verdicts(case)["outputs"].status is status


def test_engine_without_room_leaves_the_source_undecided() -> None:
    crowded = replace(run(), report=replace(run().report, lacked_room=True))
    busy = replace(healthy(), restored=[crowded])
    assert verdicts(busy)["source"].status is Status.NOT_CHECKED
    assert_failed(verdicts(busy, replace(healthy("two"), restored=[run()]))["source"], "did not keep")
    busy_peer = replace(healthy("two"), peer="one", shared=[crowded])
    assert verdicts(healthy(), busy_peer)["sharing"].status is Status.NOT_CHECKED


def test_evicted_prompt_is_no_reference() -> None:
    """Its KV has taken the same path as that of the restores, and stays on the device afterwards."""
    resumed = [run(2, cards=WHOLE), run(2, device=WHOLE)]
    case = replace(healthy(), resumed=resumed, restored=[run(2, cards=WHOLE)] * 2)
    assert_failed(verdicts(case)["outputs"], "corrupted")


def test_restore_to_another_position_may_round_differently() -> None:
    assert "outputs" in passed(verdicts(replace(healthy(), restored=[run(0.01, cards=WHOLE - 16)] * 2)))


def test_engine_that_computes_only_nan_does_not_pass() -> None:
    case = replace(healthy(), computed=[run(NAN)], resumed=[], restored=[run(NAN, cards=WHOLE)])
    assert verdicts(case)["outputs"].status is Status.NOT_CHECKED


def test_comparison_ends_at_a_tie() -> None:
    first = [Step("a", {"a": -1, "b": -1.01}), Step("x", {"x": 0, "y": -9})]
    second = [Step("b", {"b": -1, "a": -1.01}), Step("y", {"y": 0, "x": -9})]
    assert distance(replace(run(), output=first), replace(run(), output=second)) == pytest.approx(0.01)


def test_only_the_differing_inputs_are_named() -> None:
    other = replace(ENGINE, fingerprint={"weights": "a", "dtype": "c", "other": "d"})
    replicas = [Replica("one", "m", run().report), Replica("two", "m", replace(run().report, engine=other))]
    results = judge(Evidence(replicas))
    assert_failed(results["fingerprints"], "--kv-cache-dtype")
    assert "two differs from one in dtype, other." in results["fingerprints"].detail
    assert results["sharing"].status is Status.NOT_CHECKED


@pytest.mark.parametrize(
    ("first", "cause"), [(EngineKind.SGLANG, "--page-size"), (EngineKind.VLLM, "one engine at a time")]
)
def test_differing_inputs_are_those_of_the_engine(first: EngineKind, cause: str) -> None:
    other = replace(run().report, engine=replace(ENGINE, fingerprint=ENGINE.fingerprint | {"layout": "c"}))
    replicas = [Replica("one", "m", run().report, first), Replica("two", "m", other, EngineKind.SGLANG)]
    assert_failed(judge(Evidence(replicas))["fingerprints"], cause)


def test_replicas_must_share_correct_blocks() -> None:
    def with_shared(restore: Run) -> dict[str, Verdict]:
        return verdicts(healthy(), replace(healthy("two"), peer="one", shared=[restore]))

    assert passed(with_shared(run(cards=WHOLE))) >= {"fingerprints", "sharing", "outputs"}
    assert_failed(with_shared(run())["sharing"], "different cards")
    assert_failed(with_shared(run(2, cards=WHOLE))["outputs"], "plugins")


def timed(server: str, tokens: int, restore_seconds: float | None) -> Case:
    """Return a case whose prefill takes 5 s. Without `restore_seconds`, the engine had no room to restore."""
    crowded = replace(run(), report=replace(run().report, lacked_room=True))
    restore = crowded if restore_seconds is None else run(seconds=restore_seconds, cards=WHOLE)
    return replace(healthy(server), tokens=tokens, restored=[restore])


@pytest.mark.parametrize(
    ("servers", "status", "exit_code"),
    [
        ([[6, 1, 1]], "warning", 0),
        ([[6, 1, 1], [1, 1, 1]], "warning", 0),
        ([[6, 6, 1]], "failed", 1),
        ([[1, 1, 6]], "failed", 1),
        ([[6]], "failed", 1),
        ([[6, 1, 1], [6, 6, 6]], "failed", 1),
        ([[6, None]], "not checked", 3),
    ],
    ids=str,
)
def test_slow_restore_is_harmless_only_at_the_shortest_length(
    servers: list[list[float | None]],
    status: str,
    exit_code: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    evidence = Evidence([])
    for name, times in zip(("one", "two"), servers, strict=False):
        evidence.replicas.append(Replica(name, "model", run().report))
        evidence.cases += [timed(name, 256 << index, seconds) for index, seconds in enumerate(times)]
    if len(servers) > 1:
        evidence.cases[-1].peer = "one"
        evidence.cases[-1].shared = evidence.cases[-1].restored
    monkeypatch.setattr("akv.cli.commands.verify.measure", AsyncMock(return_value=evidence))
    assert run_akv("verify", *(replica.name for replica in evidence.replicas)) == exit_code
    assert re.search(rf"speed +{status}", capsys.readouterr().out)


@pytest.mark.parametrize(
    ("restored", "status"),
    [
        ([run(host=WHOLE), run(cards=WHOLE)], Status.PASSED),
        ([run(2, host=WHOLE), run(cards=WHOLE)], Status.FAILED),
        ([run(device=WHOLE), run(cards=WHOLE)], Status.NOT_CHECKED),
        ([run(host=WHOLE), run()], Status.NOT_CHECKED),
    ],
)
def test_stress_needs_an_overflow_and_a_restore(restored: list[Run], status: Status) -> None:
    flooded = replace(healthy(), resumed=[], restored=restored)
    assert verdicts(healthy(), stress=[flooded])["stress"].status is status


def test_stress_needs_a_restore_from_the_cards_on_every_server() -> None:
    stored = replace(healthy(), restored=[run(host=WHOLE), run(cards=WHOLE)])
    dropped = replace(healthy(), restored=[run(host=WHOLE), run()])
    assert "1 came from akv" in verdicts(healthy(), stress=[stored, dropped])["stress"].detail
    stress = [stored, replace(dropped, server="two")]
    assert verdicts(healthy(), healthy("two"), stress=stress)["stress"].status is Status.NOT_CHECKED


@pytest.mark.parametrize(
    ("context", "block", "lengths"),
    [(131_072, 16, [2056, 16_376, 131_064]), (32_768, 2096, [4200, 10_488, 31_448]), (80, 32, [72])],
)
def test_prompts_end_just_after_a_block(context: int, block: int, lengths: list[int]) -> None:
    assert plan_lengths(context, block) == lengths
    assert [len(make_prompt(length, 1000)) for length in lengths] == lengths


def test_every_prompt_is_long_enough_to_be_loaded() -> None:
    assert plan_lengths(600, 64, min_tokens=256) == [328, 392, 584]
    with pytest.raises(ValueError, match="to 336"):
        plan_lengths(335, 64, min_tokens=256)


def test_context_must_hold_two_blocks() -> None:
    with pytest.raises(ValueError, match="to 80"):
        plan_lengths(79, 32)
