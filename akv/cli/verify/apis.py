"""The requests and responses of the engines' HTTP APIs. There is no I/O here.

Every parser raises `pydantic.ValidationError` for a response in another format.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Protocol

from akv_client.identity.verification import REPORT_KEY, VerificationReport, VerificationSalt
from pydantic import BaseModel, Field, Json

from akv.cli.verify.evidence import INVALID_LOGPROB, EngineKind, Step

_TOP_LOGPROBS = 10
_GREEDY = {"temperature": 0, "repetition_penalty": 1, "ignore_eos": True}
_OWNERS = {"vllm": EngineKind.VLLM, "sglang": EngineKind.SGLANG}


class _Model(BaseModel):
    id: str
    owned_by: str = ""


class ModelList(BaseModel):
    """The response of /v1/models, in which both engines list the base model first."""

    data: list[_Model] = Field(min_length=1)

    @property
    def base(self) -> str:
        return self.data[0].id

    @property
    def engine(self) -> EngineKind | None:
        return _OWNERS.get(self.data[0].owned_by)


@dataclass(frozen=True)
class VerificationRequest:
    """A request for a greedy completion.

    `load` and `store` allow akv's vLLM connector to read from and write to the cards. SGLang has no such
    per-request limits, so only `salt` determines which cached blocks a request can hit in SGLang.
    """

    prompt: list[int]
    salt: VerificationSalt
    load: bool
    store: bool
    max_tokens: int


@dataclass
class Answer:
    """The content of a response."""

    output: list[Step] = field(default_factory=list)
    report: VerificationReport | None = None
    error: str | None = None


class Api(Protocol):
    """An engine's endpoint for completions."""

    path: str

    def request(self, request: VerificationRequest) -> dict[str, object]:
        """Return the request's body."""

    def parse(self, events: Iterable[bytes]) -> Answer:
        """Combine the JSON events of a response."""


def _finite(logprob: float | None) -> float:
    return logprob if logprob is not None and math.isfinite(logprob) else INVALID_LOGPROB


class _VllmLogprobs(BaseModel):
    tokens: list[str]
    top_logprobs: list[dict[str, float | None]]

    def steps(self) -> list[Step]:
        return [
            Step(token, {candidate: _finite(value) for candidate, value in top.items()})
            for token, top in zip(self.tokens, self.top_logprobs, strict=False)
            if top
        ]


class _VllmChoice(BaseModel):
    logprobs: _VllmLogprobs | None = None


class _TransferParams(BaseModel):
    report: VerificationReport | None = Field(None, validation_alias=REPORT_KEY)


class _VllmEvent(BaseModel):
    choices: list[_VllmChoice] = []
    kv_transfer_params: _TransferParams | None = None
    error: object = None


class VllmApi:
    """vLLM's completions API, for one model.

    Before vLLM 0.34, only a non-streamed response includes the connector's report.
    """

    path = "/v1/completions"

    def __init__(self, model: str, *, stream: bool = True) -> None:
        self._model = model
        self._stream = stream

    def request(self, request: VerificationRequest) -> dict[str, object]:
        limits = {}
        if not request.load:
            limits["max_load_tokens"] = 0
        if not request.store:
            limits["max_offload_tokens"] = 0
        return {
            "model": self._model,
            "prompt": request.prompt,
            "cache_salt": request.salt.for_engine,
            "kv_transfer_params": limits,
            "max_tokens": request.max_tokens,
            **_GREEDY,
            "logprobs": _TOP_LOGPROBS,
            "return_tokens_as_token_ids": True,
            "stream": self._stream,
        }

    def parse(self, events: Iterable[bytes]) -> Answer:
        answer = Answer()
        for event in map(_VllmEvent.model_validate_json, events):
            if event.error:
                return Answer(error=str(event.error))
            if event.choices and event.choices[0].logprobs:
                answer.output += event.choices[0].logprobs.steps()
            if event.kv_transfer_params:
                answer.report = event.kv_transfer_params.report
        return answer


# A log probability, its token and that token's text.
_SglangLogprob = tuple[float | None, int, str | None]


class _CachedTokens(BaseModel):
    report: Json[VerificationReport] | None = Field(None, validation_alias=REPORT_KEY)


class _FinishReason(BaseModel):
    type: str
    message: str | None = None


class _MetaInfo(BaseModel):
    completion_tokens: int = 0
    finish_reason: _FinishReason | None = None
    cached_tokens_details: _CachedTokens | None = None
    output_token_logprobs: list[_SglangLogprob] = []
    output_top_logprobs: list[list[_SglangLogprob] | None] = []

    def steps(self) -> list[Step]:
        return [
            Step(str(token), {str(candidate): _finite(value) for value, candidate, _ in top})
            for (_, token, _), top in zip(self.output_token_logprobs, self.output_top_logprobs, strict=False)
            if top
        ]


class _SglangEvent(BaseModel):
    meta_info: _MetaInfo = _MetaInfo()
    error: object = None


class SglangApi:
    """SGLang's native API.

    SGLang's completions API is unsuitable, because it omits the connector's report and the token ids.
    """

    path = "/generate"

    def request(self, request: VerificationRequest) -> dict[str, object]:
        return {
            "input_ids": request.prompt,
            "cache_salt": request.salt.for_engine,
            "sampling_params": {"max_new_tokens": request.max_tokens, **_GREEDY},
            "return_logprob": True,
            "top_logprobs_num": _TOP_LOGPROBS,
            "stream": True,
        }

    def parse(self, events: Iterable[bytes]) -> Answer:
        answer = Answer()
        for event in map(_SglangEvent.model_validate_json, events):
            info = event.meta_info
            if event.error:
                return Answer(error=str(event.error))
            if info.finish_reason and info.finish_reason.type == "abort":
                return Answer(error=info.finish_reason.message or "aborted")
            # An event repeats the earlier tokens, unless the server has --incremental-streaming-output.
            if len(info.output_token_logprobs) >= info.completion_tokens:
                answer.output = []
            answer.output += info.steps()
            if info.cached_tokens_details:
                answer.report = info.cached_tokens_details.report
        return answer
