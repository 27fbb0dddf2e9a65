"""Turns the evidence into verdicts. There is no I/O and no clock here."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from akv.cli.verify.evidence import Case, EngineKind, Evidence, Replica, Run
from akv.cli.verify.outputs import Comparison

_MAX_LISTED_CASES = 3
_NO_RESTORE = "Nothing was restored from akv."
_NO_GATEWAY = (
    "The gateway is stopped or hangs, or the engine cannot use its socket. Start it with `akv serve`, and "
    "compare its socket with the one in the engine's log, which also has the error."
)
_NO_CONNECTOR = {
    EngineKind.VLLM: "vLLM runs without akv or with another version. Start it with `akv run vllm serve ...`.",
    EngineKind.SGLANG: (
        "SGLang runs without akv or with another version. Start it with `akv run sglang serve ...`. "
        "A server that has akv cannot answer with SGLANG_RUST_SERVER, or as a disaggregated decode server."
    ),
    None: "It is neither vLLM nor SGLang. Start one with `akv run vllm serve` or `akv run sglang serve`.",
}
_CORRUPTION = (
    "KV is corrupted between the device and the gateway, since the gateway verifies every read. "
    "Stop using akv with this engine, and report the bug with the output of --json."
)
_COMMON_INPUTS = {
    "dtype": "--dtype or --kv-cache-dtype",
    "files": "the model's and tokenizer's other files",
    "model_id": "the connector's model_id option",
    "namespace": "the connector's namespace option",
    "packages": "the code of plugins, remote code or transformers",
    "processor": "multimodal settings",
    "quantization": "--quantization",
    "weights": "the weight files, --load-format, or an update that only one of them received",
}
_VLLM_INPUTS = _COMMON_INPUTS | {
    "attention_backend": "--attention-backend",
    "code": "the source of remote code, --model-impl or --worker-cls",
    "config": "config.json or --hf-overrides",
    "draft": "--speculative-config",
    "environment": "VLLM_* variables that change precision",
    "hardware": "the GPU generation",
    "hashes": "the lookahead of --speculative-config",
    "layout": "--block-size or the KV cache's layout",
    "sharding": "parallel sizes, bytes per block, or the connector's chunk_tokens option",
    "vllm": "the version of vLLM, or a patch of its files",
}
_SGLANG_INPUTS = _COMMON_INPUTS | {
    "code": "--attention-backend, --model-impl, or the source of remote code",
    "config": "config.json, --json-model-override-args or --lora-target-modules",
    "draft": "the --speculative-* flags",
    "environment": "SGLANG_* variables that change precision",
    "hooks": "--forward-hooks",
    "layout": "--page-size, --hicache-mem-layout or parallel sizes",
    "settings": "flags that change the model's kernels or precision",
    "sglang": "the version of SGLang or of its kernels, or a patch of their files",
}


class Status(StrEnum):
    PASSED = "passed"
    WARNING = "warning"
    FAILED = "failed"
    NOT_CHECKED = "not checked"


@dataclass(frozen=True)
class Verdict:
    """A check's result.

    Attributes:
        detail: The observed result, or the reason why the check could not run.
        cause: The likely cause of a failure or a warning, and its fix.
        applies: False if the command line did not ask for the check.
    """

    status: Status
    detail: str
    cause: str | None = None
    applies: bool = True


def judge(evidence: Evidence) -> dict[str, Verdict]:
    """Return the verdict of each check, by its name.

    Returns:
        "connection", "fingerprints", "source", "outputs", "sharing", "speed" and "stress", in that order.
        After a failed request or an interruption, only "connection" and "fingerprints" can be PASSED, and no
        verdict is a WARNING.
    """
    compared = evidence.cases + evidence.boundaries
    measured = {
        "source": _check_source(evidence.cases),
        "outputs": _check_outputs(compared, Comparison(compared)),
        "sharing": _check_sharing(evidence),
        "speed": _check_speed(evidence.cases),
        "stress": _check_stress(evidence),
    }
    if evidence.error:
        unfinished = Verdict(Status.NOT_CHECKED, "A failed request ended the test early.")
        measured |= {
            name: unfinished
            for name, verdict in measured.items()
            if verdict.applies and verdict.status is not Status.FAILED
        }
    if evidence.interrupted:
        measured |= {name: _provisional(verdict) for name, verdict in measured.items() if verdict.applies}
    return {
        "connection": _check_connection(evidence),
        "fingerprints": _check_fingerprints(evidence.replicas),
        **measured,
    }


def _provisional(verdict: Verdict) -> Verdict:
    """Mark a verdict as provisional, because an interrupted test may have skipped lengths and retries."""
    if verdict.status is Status.FAILED:
        return replace(verdict, detail=f"Interrupted, so possibly unconfirmed: {verdict.detail}")
    if verdict.status in (Status.PASSED, Status.WARNING):
        return Verdict(Status.NOT_CHECKED, f"Interrupted. So far: {verdict.detail}")
    return Verdict(Status.NOT_CHECKED, "Interrupted.")


def _check_connection(evidence: Evidence) -> Verdict:
    if evidence.error:
        cause = "The server has crashed, is overloaded or refuses the request. See its log."
        return Verdict(Status.FAILED, evidence.error, cause)
    if silent := [replica for replica in evidence.replicas if not replica.report]:
        fixes = " ".join(dict.fromkeys(_NO_CONNECTOR[replica.kind] for replica in silent))
        cause = (
            f"{fixes} A proxy may also drop fields of a verification request, so use the server's own URL."
        )
        return Verdict(Status.FAILED, f"No answer from akv's connector in {_names(silent)}.", cause)
    reports = {replica.name: replica.report for replica in evidence.replicas if replica.report}
    reports |= {case.server: case.restored[-1].report for case in evidence.cases if case.restored}
    if names := [name for name, report in reports.items() if not report.connected]:
        return Verdict(Status.FAILED, f"No gateway responds to {', '.join(names)}.", _NO_GATEWAY)
    if names := [name for name, report in reports.items() if report.engine.is_hashing]:
        detail = (
            f"The weights of {', '.join(names)} are still being hashed, and requests bypass the cache "
            "meanwhile. Try again when the server has logged its fingerprint."
        )
        return Verdict(Status.NOT_CHECKED, detail)
    return Verdict(Status.PASSED, "Each server runs the connector and reaches its gateway.")


def _names(replicas: Sequence[Replica]) -> str:
    return ", ".join(replica.name for replica in replicas)


def _check_fingerprints(replicas: Sequence[Replica]) -> Verdict:
    if len(replicas) == 1:
        return Verdict(Status.NOT_CHECKED, "Needs the URL of a second replica.", applies=False)
    engines = [(replica.name, replica.report.engine) for replica in replicas if replica.report]
    known = [(name, engine.fingerprint) for name, engine in engines if not engine.is_hashing]
    if len(known) < len(replicas):
        return Verdict(Status.NOT_CHECKED, "Not every server reported its fingerprint.")
    kinds = {replica.kind for replica in replicas}
    if kinds >= set(EngineKind):
        cause = "Each engine has its own format of KV. Verify the replicas of one engine at a time."
        return Verdict(Status.FAILED, "vLLM and SGLang cannot share blocks.", cause)
    first_name, first = known[0]
    details = []
    differing: set[str] = set()
    for name, fingerprint in known[1:]:
        if parts := {part for part, _ in first.items() ^ fingerprint.items()}:
            details.append(f"{name} differs from {first_name} in {', '.join(sorted(parts))}")
            differing |= parts
    if not differing:
        return Verdict(Status.PASSED, f"All {len(replicas)} servers have one fingerprint and namespace.")
    inputs_by_part = _SGLANG_INPUTS if EngineKind.SGLANG in kinds else _VLLM_INPUTS
    inputs = "; ".join(inputs_by_part.get(part, part) for part in sorted(differing))
    detail = f"The servers cannot share blocks: {'; '.join(details)}."
    return Verdict(Status.FAILED, detail, f"The servers were started differently. Compare {inputs}.")


def _check_source(cases: Sequence[Case]) -> Verdict:
    tried = [(case, case.restored or case.shared) for case in cases if case.restored or case.shared]
    if not tried:
        return Verdict(Status.NOT_CHECKED, "Needs a connected server that stores, and one that loads.")
    cause = (
        "The cards did not keep the prompt: none is usable, or they are too small or too busy for it. "
        "Run `akv status` and `akv stats` on each of the engine's nodes."
    )
    misses = []
    for case, runs in tried:
        failed_loads = [run for run in runs if run.report.load_failed]
        if failed_loads or not case.whole(runs):
            misses.append(_explain_miss(case.label, (failed_loads or runs)[-1], cause))
    if misses:
        return _worst(misses)
    whole = sum(len(case.whole(runs)) for case, runs in tried)
    total = sum(len(runs) for _, runs in tried)
    detail = f"{whole} of {total} restores came whole from akv, and not from the engine's memory."
    return Verdict(Status.PASSED, detail)


def _worst(misses: Sequence[Verdict]) -> Verdict:
    return next((miss for miss in misses if miss.status is Status.FAILED), misses[0])


def _explain_miss(label: str, run: Run, cause_of_absence: str) -> Verdict:
    report = run.report
    if not report.connected:
        cause = _NO_GATEWAY
    elif report.load_failed:
        cause = (
            "The blocks were found but could not be read: a card fails, hangs or returns corrupted data. "
            "The engine computed them instead. Run `akv status`, and see the gateway's log."
        )
    elif report.lacked_room:
        detail = (
            f"SGLang had no free cache space for the restore ({label}), so akv was not tested. "
            "Repeat the test with less traffic, or raise --hicache-ratio."
        )
        return Verdict(Status.NOT_CHECKED, detail)
    elif report.sources.device or report.sources.host:
        cause = (
            "The engine's own memory or another connector answered. A proxy may be repeating requests; use "
            "the server's URL."
        )
    else:
        cause = cause_of_absence
    return Verdict(Status.FAILED, f"{report.sources.cards:,} tokens came from akv ({label}).", cause)


def _check_outputs(cases: Sequence[Case], comparison: Comparison) -> Verdict:
    compared = [(case, comparison.difference(case)) for case in cases if case.loaded]
    if wrong := [(case, difference) for case, difference in compared if difference.is_excessive]:
        examples = "; ".join(
            f"by {difference.distance:.4f} with {difference.allowed:.4f} allowed ({case.label})"
            for case, difference in wrong[:_MAX_LISTED_CASES]
        )
        detail = f"Log probabilities differ for {len(wrong)} of {len(compared)} prompts: {examples}."
        if all(
            case.restored and not comparison.difference(case, case.restored).is_excessive for case, _ in wrong
        ):
            cause = (
                "Only KV from another replica is wrong, so the replicas compute different KV under one "
                "fingerprint. Check for plugins or patches that only one of them has."
            )
            return Verdict(Status.FAILED, detail, cause)
        return Verdict(Status.FAILED, detail, _CORRUPTION)

    from_cards = {case.server for case in cases if any(run.report.sources.cards for run in case.loaded)}
    if not from_cards:
        return Verdict(Status.NOT_CHECKED, _NO_RESTORE)
    if missing := sorted({case.server for case in cases if case.restored} - from_cards):
        return Verdict(Status.NOT_CHECKED, f"Nothing was restored from akv on {', '.join(missing)}.")
    conclusive = [case for case, _ in compared if comparison.is_sensitive(case)]
    if noisy := sorted(from_cards - {case.server for case in conclusive}):
        detail = (
            f"The output of {', '.join(noisy)} is so unstable without akv, or depends so little on the "
            "prompt, that wrong KV would not show. Repeat this without other traffic."
        )
        return Verdict(Status.NOT_CHECKED, detail)
    worst = max(difference for _, difference in compared)
    detail = (
        f"Cold and restored outputs of {len(conclusive)} prompts agree: log probabilities differ by at most "
        f"{worst.distance:.4f}, with {worst.allowed:.4f} allowed."
    )
    if len(conclusive) < len(compared):
        detail += f" {len(compared) - len(conclusive)} more depend too little on their KV to count."
    return Verdict(Status.PASSED, detail)


def _check_sharing(evidence: Evidence) -> Verdict:
    if len(evidence.replicas) == 1:
        return Verdict(Status.NOT_CHECKED, "Needs the URL of a second replica.", applies=False)
    cases = [case for case in evidence.cases if case.shared]
    cause = (
        "The gateways use different cards, secrets or encryption keys. Share the drives (--peers, or the "
        "chart's server.share) and check `akv status`, or join the gateways to one cluster."
    )
    misses = [
        _explain_miss(f"{case.label} stored by {case.peer}", case.shared[-1], cause)
        for case in cases
        if not case.whole(case.shared)
    ]
    if misses:
        return _worst(misses)
    involved = {name for case in cases for name in (case.server, case.peer)}
    if len(involved) < len(evidence.replicas):
        return Verdict(Status.NOT_CHECKED, "Needs servers that have one fingerprint and can use the cards.")
    pairs = sorted({f"{case.server} from {case.peer}" for case in cases})
    return Verdict(Status.PASSED, f"Prompts were restored across replicas: {', '.join(pairs)}.")


def _check_speed(cases: Sequence[Case]) -> Verdict:
    lengths = {case.tokens for case in cases}
    harmless_length = min(lengths) if len(lengths) > 1 else None
    slow = [case for case in cases if case.is_slow]
    slowness = f"Restoring is no faster than prefill on {'; '.join(case.label for case in slow)}."
    if any(case.tokens != harmless_length for case in slow):
        cause = (
            "A card's drive or link is too slow or too busy for this model. Compare the throughput in "
            "`akv stats` with the rated speed of the drives and links."
        )
        return Verdict(Status.FAILED, slowness, cause)
    gains = [case.prefill_seconds / case.restore_seconds for case in cases if case.restore_seconds]
    if not gains or any(case.restore_seconds is None for case in cases if case.engine.loads):
        return Verdict(Status.NOT_CHECKED, "Needs a whole restore at every length.")
    if slow:
        cause = "The engine computes short prompts faster than akv delivers them. Longer prompts gain."
        return Verdict(Status.WARNING, slowness, cause)
    return Verdict(
        Status.PASSED, f"Restoring is {min(gains):.1f} to {max(gains):.1f} times as fast as prefill."
    )


def _check_stress(evidence: Evidence) -> Verdict:
    cases = evidence.stress
    if cases is None:
        return Verdict(Status.NOT_CHECKED, "Needs --stress, which floods the servers.", applies=False)
    verdict = _check_outputs(cases, Comparison(evidence.cases + cases))
    if verdict.status is not Status.PASSED:
        return verdict
    # `restored[0]` repeated the prompt with the `cache_salt` under which the prompt was computed, so it was
    # allowed to hit the device cache. If it had no device hit, the stress test has evicted the prompt.
    evicted = [case for case in cases if case.restored and not case.restored[0].report.sources.device]
    if spared := sorted({case.server for case in cases} - {case.server for case in evicted}):
        return Verdict(Status.NOT_CHECKED, f"The device cache of {', '.join(spared)} did not overflow.")
    read = [case for case in cases if any(run.report.sources.cards for run in case.restored)]
    if unread := sorted({case.server for case in cases} - {case.server for case in read}):
        detail = f"The cards were too small or too busy to keep any of the flood of {', '.join(unread)}."
        return Verdict(Status.NOT_CHECKED, detail)
    counts = f"Of {len(cases)} prompts, {len(evicted)} left the device and {len(read)} came from akv."
    return Verdict(Status.PASSED, f"{counts} {verdict.detail}")
