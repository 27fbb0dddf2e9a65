"""The fields that routers and hostile clients put into requests to vLLM."""

from __future__ import annotations

import base64
import random
from collections.abc import Mapping, Sequence
from typing import Any

from akv_client.identity.verification import SURVEY_ID, VerificationSalt

from akv.cli.local import LocalClusterError
from bench.vllm.server import VllmServer
from tests.support.engine_testbed import assert_no_exception
from tests.support.vllm_testbed import CHUNK, VllmTestbed

FOR_PREFILL: dict[str, object] = {
    "do_remote_decode": True,
    "do_remote_prefill": False,
    **dict.fromkeys(("remote_engine_id", "remote_block_ids", "remote_host", "remote_port")),
}
"""The `kv_transfer_params` that llm-d and Dynamo send to a prefill engine."""

_SCALARS = (None, True, False, 0, 1, -1000, 255, 256, 300, (1 << 63) - 1, 0.5, 1e308, "", "x", "%s{0}\0é")
_PARAMS = (
    *FOR_PREFILL,
    "max_load_tokens",
    "max_offload_tokens",
    "kv_load_tiers",
    "mrope_position_delta",
    "_p_side_truncated",
    "akv_probe",
    "",
)
_SALTS = (
    "é\0%s",
    "x" * 100,
    "akv-probe-",
    VerificationSalt("0" * 32, "1" * 32).for_engine,
    VerificationSalt("0" * 32, SURVEY_ID).for_engine,
)


def image_part(pixels: bytes, uuid: str | None = None) -> dict[str, object]:
    """Return the part of a chat message for an RGB image of 8 by 8 pixels."""
    url = "data:image/x-portable-pixmap;base64," + base64.b64encode(b"P6 8 8 255 " + pixels).decode()
    return {"type": "image_url", "image_url": {"url": url}, "uuid": uuid}


class HostileFields:
    """Draws values of the wrong type or at a boundary for the fields of a request."""

    def __init__(self, rng: random.Random) -> None:
        self._random = rng

    def prompt(self, document: list[int]) -> list[int]:
        return document[: self._random.choice([1, 32, 255, 256, 257, 512, 513, len(document)])]

    def cache_salt(self) -> str | None:
        return self._random.choice([None, self._random.choice(_SALTS)])

    def value(self) -> object:
        scalar = self._random.choice(_SCALARS)
        return self._random.choice([scalar, scalar, [scalar], [{"medium": scalar}], {"x": scalar}])

    def params(self) -> dict[str, object]:
        """Return a dictionary for `kv_transfer_params`."""
        return {name: self.value() for name in self._random.sample(_PARAMS, self._random.randrange(6))}

    def extra_args(self) -> dict[str, Any]:
        """Return `SamplingParams.extra_args`, which HTTP clients set as `vllm_xargs`."""
        return {
            "kv_transfer_params": self._random.choice([self.params(), self.params(), self.value()]),
            "ec_transfer_params": self.value(),
            "kv_cache_report_mode": self._random.choice(["full", self.value()]),
        }

    def body(self, document: list[int]) -> dict[str, object]:
        """Return a request for `/v1/completions`."""
        choose = self._random.choice
        fields = {
            "cache_salt": self.cache_salt(),
            "echo": True,
            "kv_transfer_params": self.params(),
            "max_tokens": choose([0, 1, 40]),
            "n": 2,
            "prompt_logprobs": choose([0, 1]),
            "request_id": choose(["same", "", "%s"]),
            "stop_token_ids": list(range(512)),
            "truncate_prompt_tokens": choose([-1, 1, CHUNK]),
            "use_beam_search": True,
            "vllm_xargs": {name: choose(_SCALARS) for name in self.extra_args()},
        }
        return {"prompt": self.prompt(document), "max_tokens": 2, **self._some_of(fields)}

    def image_body(self, images: Sequence[bytes]) -> dict[str, object]:
        """Return a request for `/v1/chat/completions`, whose UUID may stand for another image or for none."""
        choose = self._random.choice
        uuids = [None, None, "same", "", "é\0%s", "x" * 10_000]
        part = image_part(choose(images), choose(uuids))
        if self._random.random() < 0.2:
            part["image_url"] = None
        fields = {
            "cache_salt": self.cache_salt(),
            "kv_transfer_params": self.params(),
            "media_io_kwargs": {"image": {"rgba_background_color": [choose([0, 255])] * 3}},
            "mm_processor_kwargs": {
                choose(["do_normalize", "do_rescale", "x"]): choose([False, self.value()])
            },
            "n": 2,
            "prompt_logprobs": 0,
        }
        return {"messages": [{"role": "user", "content": [part]}], "max_tokens": 2, **self._some_of(fields)}

    def pooling_body(self, document: list[int]) -> dict[str, object]:
        """Return a request for `/pooling`. The engine gives such a request no sampling parameters."""
        choose = self._random.choice
        fields = {
            "cache_salt": self.cache_salt(),
            "input": [document, self.prompt(document)],
            "kv_transfer_params": self.params(),
            "request_id": choose(["same", "", "%s"]),
            "truncate_prompt_tokens": choose([-1, 1, CHUNK]),
            "use_activation": False,
        }
        return {"input": self.prompt(document), **self._some_of(fields)}

    def _some_of(self, fields: Mapping[str, object]) -> dict[str, object]:
        return dict(self._random.sample(list(fields.items()), 3))


def send_hostile_requests(
    testbed: VllmTestbed, server: VllmServer, path: str, bodies: Sequence[Mapping[str, object]]
) -> None:
    """Send requests between random evictions, and require that over a third of the requests are served."""
    refusals = []
    for body in bodies:
        try:
            server.post(path, body)
        except LocalClusterError as error:  # vLLM's API refuses some of the values.
            refusals.append(str(error))
        if testbed.random.random() < 0.2:
            testbed.evict(server)
    assert len(bodies) - len(refusals) > len(bodies) // 3, refusals


def check_hostile_client(testbed: VllmTestbed, server: VllmServer, requests: int = 100) -> None:
    """Require that a server with default chunks survives random requests, and then restores right KV."""
    document = testbed.tokens(3 * CHUNK + 5)
    fields = HostileFields(testbed.random)
    bodies = [fields.body(document) for _ in range(requests)]
    bodies.insert(0, {"prompt": document, "vllm_xargs": {"kv_transfer_params": "x"}})
    send_hostile_requests(testbed, server, "/v1/completions", bodies)
    testbed.verify(server, document)
    testbed.evict(server)
    assert testbed.verify(server, document).cached_tokens == 3 * CHUNK
    assert_no_exception(server.read_log())
