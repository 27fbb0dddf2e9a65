"""The fields that routers and hostile clients put into requests to vLLM."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

from akv_client.identity.verification import SURVEY_ID, VerificationSalt

from akvcli.local import LocalClusterError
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
        return {
            "prompt": self.prompt(document),
            "max_tokens": 2,
            **dict(self._random.sample(list(fields.items()), 3)),
        }


def check_hostile_client(testbed: VllmTestbed, server: VllmServer, requests: int = 100) -> None:
    """Require that a server with default chunks survives random requests, and then restores right KV."""
    document = testbed.tokens(3 * CHUNK + 5)
    fields = HostileFields(testbed.random)
    bodies = [fields.body(document) for _ in range(requests)]
    served = 0
    for body in [{"prompt": document, "vllm_xargs": {"kv_transfer_params": "x"}}, *bodies]:
        with suppress(LocalClusterError):  # vLLM's API refuses some of the values.
            server.post("/v1/completions", body)
            served += 1
        if testbed.random.random() < 0.2:
            testbed.evict(server)
    assert served > requests // 3
    testbed.verify(server, document)
    testbed.evict(server)
    assert testbed.verify(server, document).cached_tokens == 3 * CHUNK
    assert_no_exception(server.read_log())
