"""Blocks are shared only between requests and engines that would compute the same bytes."""

import json
import shutil
from collections.abc import Iterator
from typing import Any

import pytest

from akv.cli.local import LocalClusterError
from bench.vllm.ports import server_port
from bench.vllm.server import Completion, VllmServer
from tests.support.akv_command import run_verify
from tests.support.engine_testbed import assert_no_exception, assert_same_output
from tests.support.vllm_requests import HostileFields, image_part, send_hostile_requests
from tests.support.vllm_testbed import BLOCK, BLOCK_BYTES, CHUNK, SMALL_CHUNKS, VllmTestbed, reset_device

HALF_PRECISION_TOLERANCE = 0.05


@pytest.mark.parametrize("engine", ["dense", "window"], indirect=True)
def test_sleep_keeps_the_hits_of_all_replicas(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt, clears = testbed.stored_prompt(engine), testbed.counter("namespace_clears")
    engine.post("/sleep")
    engine.post("/wake_up")
    assert testbed.verify(engine, prompt).cached_tokens == 10 * BLOCK
    assert testbed.counter("namespace_clears") == clears


def test_api_client_cannot_clear_the_namespace(testbed: VllmTestbed, engine: VllmServer) -> None:
    """Threat model: a client of an engine cannot clear a namespace."""
    prompt, clears = testbed.stored_prompt(engine), testbed.counter("namespace_clears")
    engine.post("/reset_prefix_cache?reset_external=true")
    assert testbed.verify(engine, prompt).cached_tokens == 10 * BLOCK
    assert testbed.counter("namespace_clears") == clears


def test_copies_of_a_model_share_blocks_through_different_gateways(
    testbed: VllmTestbed, engine: VllmServer
) -> None:
    shutil.copytree(testbed.directory / "llama", testbed.directory / "copy/llama")
    prompt = testbed.stored_prompt(engine, blocks=6) + testbed.tokens(3 * BLOCK)
    with testbed.connector_server("copy", "copy/llama", SMALL_CHUNKS, gateway=1) as peer:
        assert testbed.verify(peer.wait_ready(), prompt).cached_tokens == 6 * BLOCK
        testbed.expect_metrics(peer, load_bytes_total=6 * BLOCK_BYTES, store_bytes_total=3 * BLOCK_BYTES)
        passed, _ = run_verify(engine.url, peer.url, "--max-context", 3 * BLOCK)
        assert passed == {"connection", "fingerprints", "source", "outputs", "sharing"}
    assert testbed.verify(engine, prompt).cached_tokens == 9 * BLOCK


def test_dense_engines_of_different_sizes_keep_their_blocks_apart(
    testbed: VllmTestbed, engine: VllmServer
) -> None:
    prompt = testbed.stored_prompt(engine, blocks=6)
    with testbed.connector_server("tp2", "llama", SMALL_CHUNKS, tensor_parallel_size=2) as peer:
        assert testbed.verify(peer.wait_ready(), prompt).cached_tokens == 0
        testbed.evict(peer)
        assert testbed.verify(peer, prompt).cached_tokens == 6 * BLOCK
        testbed.expect_metrics(peer, load_bytes_total=6 * BLOCK_BYTES, store_bytes_total=6 * BLOCK_BYTES)
    assert testbed.verify(engine, prompt).cached_tokens == 6 * BLOCK


def describe_image(
    server: VllmServer, pixels: bytes, uuid: str | None = None, **fields: object
) -> Completion:
    """Send an RGB image of 8 by 8 pixels."""
    message = {"role": "user", "content": [image_part(pixels, uuid)]}
    options = {
        "max_tokens": 8,
        "temperature": 0,
        "ignore_eos": True,
        "return_token_ids": True,
        "logprobs": True,
    }
    reply = json.loads(server.post("/v1/chat/completions", {"messages": [message], **options, **fields}))
    details = reply["usage"]["prompt_tokens_details"] or {}
    [choice] = reply["choices"]
    return Completion(
        token_ids=choice["token_ids"],
        logprobs=[token["logprob"] for token in choice["logprobs"]["content"]],
        cached_tokens=details.get("cached_tokens", 0),
    )


@pytest.fixture(scope="module")
def image_reader(testbed: VllmTestbed) -> Iterator[VllmServer]:
    with testbed.connector_server("llava-reader", "llava", tokenizer=None) as server:
        yield server


def test_images_count_by_content(testbed: VllmTestbed, image_reader: VllmServer) -> None:
    image, other_image = (testbed.random.randbytes(8 * 8 * 3) for _ in range(2))
    with testbed.connector_server("llava-writer", "llava", tokenizer=None) as writer:
        original = describe_image(writer.wait_ready(), image)
        describe_image(writer, image, uuid="photo")
        testbed.evict(writer)

    restored = describe_image(image_reader.wait_ready(), image)
    assert restored.cached_tokens == CHUNK
    assert_same_output(restored, original)
    assert describe_image(image_reader, other_image, uuid="photo").cached_tokens == 0


def test_embeddings_are_refused_as_without_akv(image_reader: VllmServer) -> None:
    """Threat model: akv does not let a client of vLLM send raw tensors."""
    message = {"role": "user", "content": [{"type": "image_embeds", "image_embeds": "AAAA"}]}
    with pytest.raises(LocalClusterError, match="--enable-mm-embeds"):
        image_reader.wait_ready().post("/v1/chat/completions", {"messages": [message]})


def test_cpu_tier_puts_no_block_of_a_reused_uuid_on_the_cards(
    testbed: VllmTestbed, image_reader: VllmServer
) -> None:
    image, other_image = (testbed.random.randbytes(8 * 8 * 3) for _ in range(2))
    # Without its processor cache, vLLM gives the scheduler the pixels that the client has sent.
    flags: dict[str, Any] = {"tokenizer": None, "mm_processor_cache_gb": 0}
    with testbed.connector_server("llava-tier", "llava", has_tier=True, **flags) as writer:
        original = describe_image(writer.wait_ready(), image, uuid="photo")
        reset_device(writer)
        assert describe_image(writer, other_image, uuid="photo").cached_tokens == 12 * BLOCK  # vLLM's mistake
        testbed.evict(writer)

    restored = describe_image(image_reader.wait_ready(), image)
    assert restored.cached_tokens == CHUNK
    assert_same_output(restored, original)
    other = describe_image(image_reader, other_image)
    assert other.cached_tokens == 0
    assert other.logprobs != pytest.approx(original.logprobs, abs=1e-3)


def test_hostile_image_requests_spoil_no_block(testbed: VllmTestbed, image_reader: VllmServer) -> None:
    images = [testbed.random.randbytes(8 * 8 * 3) for _ in range(3)]
    fields = HostileFields(testbed.random)
    bodies = [fields.image_body(images) for _ in range(150)]
    with testbed.connector_server(
        "llava-hostile", "llava", tokenizer=None, trust_request_mm_kwargs=True
    ) as writer:
        send_hostile_requests(testbed, writer.wait_ready(), "/v1/chat/completions", bodies)
        for image in images:
            describe_image(writer, image)
        testbed.evict(writer)
        assert_no_exception(writer.read_log())

    for image in images:
        restored = describe_image(image_reader.wait_ready(), image)
        assert restored.cached_tokens == CHUNK
        assert_same_output(restored, describe_image(image_reader, image, cache_salt="recompute"))


def test_hostile_pooling_requests_spoil_no_block(testbed: VllmTestbed) -> None:
    document = testbed.tokens(3 * CHUNK + 5)
    fields = HostileFields(testbed.random)
    bodies = [fields.pooling_body(document) for _ in range(150)]
    with testbed.connector_server("pooling", "llama", runner="pooling") as server:

        def embed(salt: str | None = None) -> list[float]:
            reply = json.loads(server.post("/v1/embeddings", {"input": document, "cache_salt": salt}))
            testbed.evict(server)
            return list(reply["data"][0]["embedding"])

        send_hostile_requests(testbed, server.wait_ready(), "/pooling", bodies)
        embed()
        loaded = server.metric("akv_load_bytes_total")
        assert embed() == pytest.approx(embed(salt="recompute"), abs=1e-4)
        testbed.expect_metrics(server, load_bytes_total=loaded + 3 * CHUNK // BLOCK * BLOCK_BYTES)
        assert_no_exception(server.read_log())


def test_lora_adapter_of_the_command_line_counts_by_content(testbed: VllmTestbed, engine: VllmServer) -> None:
    prompt, adapter = testbed.stored_prompt(engine), testbed.directory / "adapter"
    # This server also reaches the gateway by its port.
    options: dict[str, object] = {"port": server_port()}
    testbed.cluster.add_gateway(bind_address="127.0.0.1", port=options["port"])
    testbed.cluster.wait_active()
    flags: dict[str, Any] = {"dtype": "float16", "enable_lora": True, "lora_modules": f"tuned={adapter}"}
    with testbed.connector_server("lora", "llama", options, **flags) as server:
        server.wait_ready()
        for fields in ({}, {"model": "tuned"}):
            cold = server.complete(prompt, 4, **fields)
            testbed.evict(server)
            warm = server.complete(prompt, 4, **fields)
            assert (cold.cached_tokens, warm.cached_tokens) == (0, CHUNK)
            assert server.metric("akv_load_failed_blocks_total") == 0
            assert_same_output(warm, cold, HALF_PRECISION_TOLERANCE)

        (adapter / "adapter_model.safetensors").touch()
        testbed.evict(server)
        assert server.complete(prompt, model="tuned").cached_tokens == CHUNK


def test_recurrent_state_without_prefix_caching_is_refused_by_name(testbed: VllmTestbed) -> None:
    flags: dict[str, Any] = {"no_enable_prefix_caching": True}
    with testbed.connector_server("refused", "qwen3_next", None, **flags) as server:
        with pytest.raises(LocalClusterError):
            server.wait_ready()
        assert "does not support recurrent state without prefix caching" in server.read_log()
