"""The engines' responses, as `akv verify` reads them."""

import json
from dataclasses import asdict

import pytest
from akv_client.identity.verification import REPORT_KEY, EngineInfo, TokenSources, VerificationReport

from akv.cli.verify.apis import SglangApi
from akv.cli.verify.evidence import INVALID_LOGPROB, Step

ENGINE = EngineInfo("1.0.1", "float32", {"weights": "a"}, 1000, 64, 4096, 8192, loads=True, stores=True)
REPORT = VerificationReport(ENGINE, TokenSources(cards=320), connected=True, load_failed=False, storing=False)


def sglang_event(count: int, tokens: list[int], **fields: object) -> bytes:
    logprobs = {
        "output_token_logprobs": [[-1, token, None] for token in tokens],
        "output_top_logprobs": [[[-1, token, None], [None, 0, None]] for token in tokens],
    }
    return json.dumps({"meta_info": {"completion_tokens": count, **logprobs, **fields}}).encode()


@pytest.mark.parametrize("last_tokens", [[7, 8, 9], [8, 9]], ids=["cumulative", "incremental"])
def test_sglang_stream_has_each_token_once(last_tokens: list[int]) -> None:
    details = {"device": 0, "host": 0, REPORT_KEY: json.dumps(asdict(REPORT))}
    answer = SglangApi().parse(
        [sglang_event(1, [7]), sglang_event(3, last_tokens, cached_tokens_details=details)]
    )
    assert answer.output == [Step(token, {token: -1, "0": INVALID_LOGPROB}) for token in "789"]
    assert answer.report == REPORT


@pytest.mark.parametrize(
    "event",
    [
        b'{"error": {"message": "The queue is full."}}',
        sglang_event(0, [], finish_reason={"type": "abort", "message": "The queue is full."}),
    ],
)
def test_sglang_refusal_is_an_error(event: bytes) -> None:
    assert "The queue is full." in (SglangApi().parse([event]).error or "")
