"""Sends verification requests to an engine's HTTP server."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from urllib.parse import urlsplit

import aiohttp
from aiohttp.http_exceptions import HttpProcessingError
from akv_client.identity.verification import SURVEY_ID, VerificationReport, VerificationSalt
from pydantic import ValidationError

from akv.cli.verify.apis import Api, ModelList, SglangApi, VerificationRequest, VllmApi
from akv.cli.verify.evidence import EngineKind, Replica, Run
from akv.cli.verify.prompts import OUTPUT_TOKENS

API_KEY_VARIABLES = ("VLLM_API_KEY", "SGLANG_API_KEY")
_KEY_VARIABLES = " or ".join(API_KEY_VARIABLES)
_SHORTEST_PROMPT = [1, 1]
_CONTACT_SECONDS = 15.0
_MAX_RESPONSE_BYTES = 4 << 20
_MAX_QUOTED_CHARACTERS = 300


class RequestError(OSError):
    """A request failed. The message contains neither the server's address nor the API key."""


class _NoReportError(RequestError):
    pass


def base_url(text: str) -> str:
    """Normalize a server's URL, which may lack the scheme or end in /v1.

    Raises:
        ValueError: `text` is not an HTTP URL, or has credentials or a query, which may contain a secret.
    """
    url = urlsplit(text if "://" in text else f"http://{text}")
    if url.scheme not in ("http", "https") or not url.hostname or "@" in url.netloc or url.query:
        raise ValueError(f"expected a URL such as http://localhost:8000, and any key in {_KEY_VARIABLES}")
    return f"{url.scheme}://{url.netloc}{url.path.rstrip('/').removesuffix('/v1')}"


class Server:
    """A client for one vLLM or SGLang server.

    Methods raise `RequestError` if a request fails or takes longer than `timeout` seconds.
    """

    def __init__(
        self, session: aiohttp.ClientSession, name: str, url: str, api_key: str | None, timeout: float
    ) -> None:
        self.name = name
        self._session = session
        self._url = url
        self._api_key = api_key
        self._timeout = timeout
        self._kind: EngineKind | None = None
        self._api: Api = VllmApi("")

    async def introduce(self) -> Replica:
        """Detect the engine, its model and the connector's state. Must be called before other methods."""
        async with self._request("/v1/models", None, min(self._timeout, _CONTACT_SECONDS)) as response:
            models = ModelList.model_validate_json(await self._read(response))
        self._kind = models.engine
        vllm_apis = [VllmApi(models.base), VllmApi(models.base, stream=False)]
        for api in [SglangApi()] if self._kind is EngineKind.SGLANG else vllm_apis:
            self._api = api
            with suppress(_NoReportError):
                return Replica(self.name, models.base, await self.survey(), self._kind)
        return Replica(self.name, models.base, None, self._kind)

    async def survey(self) -> VerificationReport:
        """Get a report that describes the engine's workers."""
        return (await self.run(_SHORTEST_PROMPT, VerificationSalt(local=SURVEY_ID), max_tokens=2)).report

    async def status(self, salt: VerificationSalt) -> VerificationReport:
        """Get the connector's report for `salt`, using the smallest possible request."""
        return (await self.run(_SHORTEST_PROMPT, salt, max_tokens=1)).report

    async def run(
        self,
        prompt: list[int],
        salt: VerificationSalt,
        *,
        load: bool = False,
        store: bool = False,
        max_tokens: int = OUTPUT_TOKENS,
    ) -> Run:
        """Complete a prompt greedily. See `VerificationRequest` for the arguments."""
        body = self._api.request(VerificationRequest(prompt, salt, load, store, max_tokens))
        started = time.perf_counter()
        async with self._request(self._api.path, body, self._timeout) as response:
            first_event = await response.content.readuntil(b"data: ")
            seconds = time.perf_counter() - started
            return self._parse(first_event + await self._read(response), seconds)

    def _parse(self, body: bytes, seconds: float) -> Run:
        lines = (line.removeprefix(b"data: ") for line in body.splitlines())
        answer = self._api.parse(line for line in lines if line.startswith(b"{"))
        if answer.error:
            raise RequestError(f"{self.name} failed a request: {self._quote(answer.error)}")
        if answer.report is None:
            raise _NoReportError(f"{self.name} answered without a report from akv's connector")
        if not answer.output:
            raise RequestError(f"{self.name} answered without log probabilities")
        return Run(answer.output, seconds, answer.report)

    @asynccontextmanager
    async def _request(
        self, path: str, body: object, timeout: float
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        engine = self._kind or "vLLM or SGLang"
        try:
            async with self._session.request(
                "GET" if body is None else "POST",
                self._url + path,
                json=body,
                headers={"Authorization": f"Bearer {self._api_key}"} if self._api_key else None,
                timeout=aiohttp.ClientTimeout(total=timeout),
                allow_redirects=False,
            ) as response:
                if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                    raise RequestError(f"{self.name} denies access; set {_KEY_VARIABLES} to its API key")
                if response.status != HTTPStatus.OK:
                    text = self._quote((await self._read(response)).decode(errors="replace"))
                    raise RequestError(f"{self.name} answered {path} with HTTP {response.status}: {text}")
                yield response
        except TimeoutError as error:
            fix = "check its URL" if body is None else "raise --timeout, or lower --max-context"
            raise RequestError(f"{self.name} did not answer within {timeout:g} s; {fix}") from error
        except aiohttp.ClientSSLError as error:
            fix = "check the URL's scheme, or set SSL_CERT_FILE to its CA"
            raise RequestError(f"TLS with {self.name} failed; {fix}") from error
        except (aiohttp.ClientError, HttpProcessingError) as error:
            fix = f"check its URL, and that {engine} is running"
            raise RequestError(f"cannot reach {self.name} ({_describe(error)}); {fix}") from error
        except ValidationError as error:
            fix = f"check that it is {engine}, started by this version of `akv run`"
            raise RequestError(f"{self.name} answered {path} in an unknown format; {fix}") from error

    async def _read(self, response: aiohttp.ClientResponse) -> bytes:
        body = bytearray()
        async for data in response.content.iter_any():
            body += data
            if len(body) > _MAX_RESPONSE_BYTES:
                raise RequestError(f"{self.name} sent an oversized response; check its URL")
        return bytes(body)

    def _quote(self, text: str) -> str:
        for secret in filter(None, (self._api_key, urlsplit(self._url).hostname)):
            text = text.replace(secret, "***")
        return repr(text[:_MAX_QUOTED_CHARACTERS])


def _describe(error: Exception) -> str:
    """Describe a connection failure without aiohttp's message, which would reveal the server's address."""
    if isinstance(error, aiohttp.InvalidURL):
        return "invalid URL"
    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return "unknown host"
    if isinstance(error, aiohttp.ClientOSError) and error.errno:
        return os.strerror(error.errno).lower()
    return "no complete HTTP response"
