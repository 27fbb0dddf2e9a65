"""`akv verify` against servers that refuse it, or lack akv's connector."""

import re
import socket
from unittest.mock import AsyncMock

import pytest
from aiohttp import test_utils, web
from akv_client.identity.probe import EngineInfo, ProbeReport, TokenSources, WorkerInfo

from akvcli.verify.evidence import Replica
from akvcli.verify.measure import Options, measure
from akvcli.verify.server import RequestError, Server, base_url
from akvcli.verify.verdicts import Status, Verdict, judge


@pytest.mark.parametrize("text", ["host:8000", "http://host:8000/", "http://host:8000/v1/"])
def test_url_is_normalized(text: str) -> None:
    assert base_url(text) == "http://host:8000"


@pytest.mark.parametrize("text", ["http://user:hunter2@host", "http://host?key=hunter2", "ftp://host", ""])
def test_bad_url_is_refused_without_quoting_it(text: str) -> None:
    with pytest.raises(ValueError, match="expected a URL") as error:
        base_url(text)
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize(
    ("status", "repeats", "message"),
    [
        (401, 1, "VLLM_API_KEY"),
        (500, 1, "HTTP 500: 'Bearer"),
        (200, 1, "unknown format"),
        (200, 1 << 18, "oversized"),
    ],
)
async def test_error_has_neither_key_nor_address(status: int, repeats: int, message: str) -> None:
    async def echo(request: web.BaseRequest) -> web.Response:
        return web.Response(status=status, text=f"{request.headers['Authorization']} {request.url}" * repeats)

    async with test_utils.RawTestServer(echo) as server:
        with pytest.raises(RequestError, match=message) as error:
            await measure([str(server.make_url(""))], Options(api_key="hunter2"), lambda *_: None)
    assert "hunter2" not in str(error.value)
    assert server.host not in str(error.value)


async def test_closed_port_is_explained() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(RequestError, match="connection refused"):
            await measure([f"http://127.0.0.1:{closed.getsockname()[1]}"], Options(), lambda *_: None)


@pytest.mark.parametrize(("failure", "free_bytes"), [(None, 1), (RequestError("HTTP 500"), 2)])
async def test_workers_are_those_of_the_latest_survey(
    failure: RequestError | None, free_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def survey(free: int) -> ProbeReport:
        engine = EngineInfo("1", "float32", {"weights": "a"}, 1000, 64, 4096, 8192, loads=True, stores=True)
        workers = [WorkerInfo(0, {}, 0, "H100", "580.0", free, 8)]
        return ProbeReport(
            engine, TokenSources(), connected=True, load_failed=False, storing=False, workers=workers
        )

    monkeypatch.setattr(Server, "introduce", AsyncMock(return_value=Replica("server 1", "m", survey(2))))
    monkeypatch.setattr(Server, "survey", AsyncMock(return_value=survey(1)))
    monkeypatch.setattr("akvcli.verify.measure._Session.run", AsyncMock(side_effect=failure))
    evidence = await measure(["http://host"], Options(), lambda *_: None)
    assert [worker.free_gpu_bytes for worker in evidence.workers["server 1"]] == [free_bytes]


async def judge_server(owner: str, params: object = None, adapters: int = 0) -> dict[str, Verdict]:
    """Judge a server without akv's connector. A response that is not streamed has `params`."""

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path == "/v1/models":
            models = [{"id": "base", "owned_by": owner}, *[{"id": "lora", "parent": "base"}] * adapters]
            return web.json_response({"data": models})
        assert request.path == ("/generate" if owner == "sglang" else "/v1/completions")
        body = await request.json()
        assert body.get("model", "base") == "base"  # A request for an adapter could corrupt the cache.
        if body.get("stream"):
            return web.Response(text="data: {}\n\ndata: [DONE]\n\n")
        return web.json_response({"kv_transfer_params": params})

    async with test_utils.RawTestServer(answer) as server:
        return judge(await measure([str(server.make_url(""))], Options(), lambda *_: None))


@pytest.mark.parametrize(
    ("owner", "engines"), [("vllm", ["vllm"]), ("sglang", ["sglang"]), ("router", ["vllm", "sglang"])]
)
async def test_missing_connector_names_the_engines_own_fix(owner: str, engines: list[str]) -> None:
    verdicts = await judge_server(owner, adapters=1)
    assert re.findall(r"akv run (\w+) serve", verdicts["connection"].cause or "") == engines
    assert "adapters" not in verdicts


@pytest.mark.parametrize(("adapters", "status"), [(0, Status.PASSED), (2, Status.FAILED)])
async def test_lmcache_is_not_blamed_but_its_adapters_are(adapters: int, status: Status) -> None:
    verdicts = await judge_server("vllm", {"cached_token_stats": {"num_lmcache_cached_tokens": 0}}, adapters)
    risk = verdicts.pop("adapters")
    assert risk.status is status
    assert "keys omit adapters" in f"{risk.detail} {risk.cause}"
    assert verdicts["connection"].applies
    for verdict in verdicts.values():
        assert verdict.status is Status.NOT_CHECKED
        assert "LMCache" in verdict.detail
