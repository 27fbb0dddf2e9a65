"""`akv verify` against servers that refuse it, or lack akv's connector."""

import re
import socket
from unittest.mock import AsyncMock

import pytest
from aiohttp import test_utils, web
from akv_client.identity.verification import EngineInfo, TokenSources, VerificationReport, WorkerInfo

from akv.cli.verify.evidence import Replica
from akv.cli.verify.measure import Options, measure
from akv.cli.verify.server import RequestError, Server, base_url
from akv.cli.verify.verdicts import Verdict, judge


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
    def survey(free: int) -> VerificationReport:
        engine = EngineInfo("1", "float32", {"weights": "a"}, 1000, 64, 4096, 8192, loads=True, stores=True)
        workers = [WorkerInfo(0, {}, 0, "H100", "580.0", free, 8)]
        return VerificationReport(
            engine, TokenSources(), connected=True, load_failed=False, storing=False, workers=workers
        )

    monkeypatch.setattr(Server, "introduce", AsyncMock(return_value=Replica("server 1", "m", survey(2))))
    monkeypatch.setattr(Server, "survey", AsyncMock(return_value=survey(1)))
    monkeypatch.setattr("akv.cli.verify.measure._Session.run", AsyncMock(side_effect=failure))
    evidence = await measure(["http://host"], Options(), lambda *_: None)
    assert [worker.free_gpu_bytes for worker in evidence.workers["server 1"]] == [free_bytes]


async def judge_server(owner: str) -> dict[str, Verdict]:
    """Judge a server without akv's connector."""

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path == "/v1/models":
            return web.json_response({"data": [{"id": "base", "owned_by": owner}, {"id": "lora"}]})
        assert request.path == ("/generate" if owner == "sglang" else "/v1/completions")
        assert (await request.json()).get("model", "base") == "base"
        return web.Response(text="data: {}\n\ndata: [DONE]\n\n")

    async with test_utils.RawTestServer(answer) as server:
        return judge(await measure([str(server.make_url(""))], Options(), lambda *_: None))


@pytest.mark.parametrize(
    ("owner", "engines"), [("vllm", ["vllm"]), ("sglang", ["sglang"]), ("router", ["vllm", "sglang"])]
)
async def test_missing_connector_names_the_engines_own_fix(owner: str, engines: list[str]) -> None:
    verdicts = await judge_server(owner)
    assert re.findall(r"akv run (\w+) serve", verdicts["connection"].cause or "") == engines
