"""`akv verify` against servers that refuse it, or are not vLLM."""

import socket

import pytest
from aiohttp import test_utils, web

from akvcli.verify.measure import Options, measure
from akvcli.verify.server import RequestError, base_url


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
