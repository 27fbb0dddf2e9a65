"""Restores into a real GPU. A rehearsal skips the assertions that constant outputs would fail."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor

from akv_client.connector_options import VLLM_STAGING_BYTES

from bench.gpu.engine import IS_REHEARSAL, LOGS
from bench.vllm.server import Completion
from controlplane.base.programs import python_module
from tests.gpu.served_models import BATCH_INVARIANT, CASES, SLEEP, ServedModel, bits, serving

_VERIFY_TIMEOUT = 900
_LONG_HIT = 8192


def assert_same_hit(restored: Completion, on_gpu: Completion) -> None:
    assert restored.cached_tokens == on_gpu.cached_tokens
    assert bits(restored) == bits(on_gpu)


@serving(*CASES)
def test_restore_has_the_bits_of_a_hit_on_the_gpu(served: ServedModel) -> None:
    stored = [served.store(length) for length in served.case.lengths]

    served.engine.clear_memory_tier()
    # A read from the drive brings the blocks into the tier.
    for source in ("drive", "memory"):
        served.overwrite_gpu_cache()
        for prompt, on_gpu in stored:
            restored, sources = served.restore(prompt)
            assert_same_hit(restored, on_gpu)
            assert source in sources


@serving(*CASES)
def test_one_damaged_chunk_changes_the_bits(served: ServedModel) -> None:
    """The control: if this test fails, the model is too insensitive for the other tests to mean anything."""
    for kind in served.case.kinds:
        prompt, on_gpu = served.store(served.case.lengths[-1])
        served.engine.clear_gpu_cache()
        served.inject("corrupt_chunk", kind, on_gpu.cached_tokens)
        try:
            damaged = served.ask(prompt)
        finally:
            served.inject("repair_restores")
        assert damaged.cached_tokens == on_gpu.cached_tokens
        assert IS_REHEARSAL or bits(damaged) != bits(on_gpu), f"damage of {kind} has no effect"


@serving(*CASES)
def test_verify_passes_under_stress(served: ServedModel) -> None:
    command = python_module("akv.cli", "verify", "--stress", "--json", served.engine.url)
    ended = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=_VERIFY_TIMEOUT, check=False)
    (LOGS / f"verify-{served.case.name}.json").write_text(ended.stdout)
    checks = json.loads(ended.stdout)["checks"]
    required = ["connection", "source", *([] if IS_REHEARSAL else ["outputs", "stress"])]
    assert {name: checks[name] for name in required if checks[name]["status"] != "passed"} == {}
    if not (served.case.is_small or IS_REHEARSAL):
        assert ended.returncode == 0, checks["speed"]


@serving(SLEEP)
def test_restore_after_sleep_has_the_bits_of_an_earlier_hit(served: ServedModel) -> None:
    prompt, on_gpu = served.store(_LONG_HIT)

    served.engine.post("/sleep?level=1")  # vLLM unmaps the KV cache, and later maps new memory there.
    served.engine.post("/wake_up")

    restored, sources = served.restore(prompt)
    assert sources
    assert_same_hit(restored, on_gpu)
    later_prompt, later_on_gpu = served.store(_LONG_HIT)
    served.overwrite_gpu_cache()
    assert_same_hit(served.ask(later_prompt), later_on_gpu)


@serving(BATCH_INVARIANT)
def test_gateway_killed_during_restores_changes_no_output(served: ServedModel) -> None:
    # The staging buffer cannot hold all hits, so some reads are still to come at the first copy.
    count = VLLM_STAGING_BYTES // (_LONG_HIT * served.case.model.token_bytes) + 2
    prompts, on_gpu = zip(*(served.store(_LONG_HIT) for _ in range(count)), strict=True)
    served.overwrite_gpu_cache()

    served.inject("kill_at_next_copy", served.engine.gateway_pid())
    with ThreadPoolExecutor(count) as pool:
        replies = list(pool.map(served.ask, prompts))

    assert list(map(bits, replies)) == list(map(bits, on_gpu))
    served.engine.wait_caching()
    assert served.engine.metric("akv_load_failed_blocks_total") > 0, "the kill interrupted no restore"
