"""No value in a client's request makes akv stop a real SGLang server, or changes another client's output."""

import http.client
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from akv_client.identity.keys import fingerprint
from akv_client.identity.verification import SURVEY_ID, VerificationSalt

from tests.support.engine_prompts import TOKENS, StoredPrompt, wait_until_caching
from tests.support.engine_settings import read_classification
from tests.support.engine_testbed import EngineTestbed, assert_same_output
from tests.support.fork_server import ForkServer
from tests.support.sglang_server import CACHE_FLAGS, SglangServer

SECTIONS = read_classification(Path(__file__).with_name("request_fields.txt"))
FIELDS = [name for names in SECTIONS.values() for name in names]
VALUES: list[object] = ["", "x", "\ud800", "\0|akv:", -1000, 2**70, True, [], ["x"], [1], {"id": "x"}]
# A list in one of these fields stops SGLang in the constructor of `Req`, with or without akv.
FATAL_AS_LISTS = ("lora_id", "return_hidden_states")
KEY_FIELDS = ("rid", "extra_key", "cache_salt", "lora_id")
KEY_VALUES = [
    *(None, "", "\0", "\U0010ffff" * 10_000, "|akv:", "|akv:unknown", "akv-probe-"),
    VerificationSalt("1" * 32, "2" * 32).for_engine,
    VerificationSalt("1" * 32, SURVEY_ID).for_engine,
]


@pytest.fixture(scope="module")
def server(testbed: EngineTestbed, fork_server: ForkServer, models: Path) -> Iterator[SglangServer]:
    with SglangServer(testbed, fork_server, models / "llama", *CACHE_FLAGS) as process:
        wait_until_caching(testbed, process.wait_ready())
        yield process
        assert "akv_client/" not in process.read_log()  # SGLang logs tracebacks of its own for some values.


def send(server: SglangServer, prompt: list[int], **fields: object) -> int:
    """Send a request that SGLang may reject, and return the HTTP status."""
    body = {"input_ids": prompt, "sampling_params": {"max_new_tokens": 1}, **fields}
    status, _text = server.request("POST", "/generate", body)
    return status


@pytest.mark.parametrize("field", FIELDS)
def test_odd_values_harm_no_other_client(testbed: EngineTestbed, server: SglangServer, field: str) -> None:
    prompt = testbed.tokens(300)
    for index, value in enumerate(VALUES, 1):
        if field not in FATAL_AS_LISTS or not isinstance(value, list):
            send(server, prompt[: len(prompt) * index // len(VALUES)], **{field: value})  # Adds a page.
    server.complete(prompt, 1)
    server.drop_local_cache()
    restored = server.complete(prompt, 1)
    assert restored.cached_tokens
    assert_same_output(restored, server.complete(prompt, 1, cache_salt="recompute"))


def test_concurrent_requests_with_odd_keys_and_equal_ids(
    testbed: EngineTestbed, server: SglangServer
) -> None:
    prompt = StoredPrompt(testbed, server)
    requests = [{field: testbed.random.choice(KEY_VALUES) for field in KEY_FIELDS} for _ in range(40)]
    for _ in range(2):  # The second round has hits.
        with ThreadPoolExecutor(4) as clients:
            statuses = set(clients.map(lambda fields: send(server, prompt.tokens, **fields), requests))
        assert statuses - {http.client.BAD_REQUEST} == {http.client.OK}
        server.drop_local_cache()
    assert prompt.repeat() == TOKENS


def test_forged_tag_misses_where_the_lookup_precedes_the_tagging(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path
) -> None:
    flags = [*CACHE_FLAGS, "--pp-size=2", "--hicache-host-memory-mode=buffer_only"]
    with SglangServer(testbed, fork_server, models / "llama", *flags) as server:
        prompt = wait_until_caching(testbed, server.wait_ready())
        assert not prompt.is_restored(extra_key="|akv:")
        assert not prompt.is_restored(extra_key=f"|akv:|akv:{fingerprint(['', '']).hex()}")
        assert prompt.is_restored()
        server.check_log()
