"""The fields that routers and hostile clients put into requests to vLLM."""

from __future__ import annotations

import random
from typing import Any

from akv_client.identity.verification import SURVEY_ID, VerificationSalt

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
