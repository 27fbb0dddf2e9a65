"""Sends probes to a vLLM server's completions API."""

from __future__ import annotations

import math
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus
from urllib.parse import urlsplit

import aiohttp
from aiohttp.http_exceptions import HttpProcessingError
from akv_client.identity.probe import REPORT_KEY, ProbeReport, ProbeSalt
from pydantic import BaseModel, Field, ValidationError

from akvcli.verify.evidence import INVALID_LOGPROB, Replica, Run, Step
from akvcli.verify.prompts import OUTPUT_TOKENS

API_KEY_VARIABLE = "VLLM_API_KEY"
_TOP_LOGPROBS = 10
_CONTACT_SECONDS = 15.0
_MAX_RESPONSE_BYTES = 4 << 20
_MAX_QUOTED_CHARACTERS = 300


class RequestError(OSError):
    """A request failed. The message contains neither the server's address nor the API key."""


class _NoReportError(RequestError):
    pass


class _Model(BaseModel):
    id: str


class _Models(BaseModel):
    data: list[_Model] = Field(min_length=1)


class _Logprobs(BaseModel):
    tokens: list[str]
    top_logprobs: list[dict[str, float | None]]

    def steps(self) -> list[Step]:
        return [
            Step(token, {candidate: _finite(value) for candidate, value in top.items()})
            for token, top in zip(self.tokens, self.top_logprobs, strict=False)
            if top
        ]


class _Choice(BaseModel):
    logprobs: _Logprobs | None = None


class _TransferParams(BaseModel):
    report: ProbeReport | None = Field(None, validation_alias=REPORT_KEY)


class _Event(BaseModel):
    choices: list[_Choice] = []
    kv_transfer_params: _TransferParams | None = None
    error: object = None


def _finite(logprob: float | None) -> float:
    return logprob if logprob is not None and math.isfinite(logprob) else INVALID_LOGPROB


def base_url(text: str) -> str:
    """Normalize a server's URL, which may lack the scheme or end in /v1.

    Raises:
        ValueError: It is not an HTTP URL, or it may hold a secret.
    """
    url = urlsplit(text if "://" in text else f"http://{text}")
    if url.scheme not in ("http", "https") or not url.hostname or "@" in url.netloc or url.query:
        raise ValueError(f"expected a URL such as http://localhost:8000, and any key in ${API_KEY_VARIABLE}")
    return f"{url.scheme}://{url.netloc}{url.path.rstrip('/').removesuffix('/v1')}"


class Server:
    """One vLLM server. Its methods raise `RequestError`. A request may take `timeout` seconds."""

    def __init__(
        self, session: aiohttp.ClientSession, name: str, url: str, api_key: str | None, timeout: float
    ) -> None:
        self.name = name
        self._session = session
        self._url = url
        self._api_key = api_key
        self._timeout = timeout
        self._model = ""

    async def introduce(self) -> Replica:
        """Ask for the model and for the connector's state. Call it first."""
        async with self._request("/v1/models", None, min(self._timeout, _CONTACT_SECONDS)) as response:
            self._model = _Models.model_validate_json(await self._read(response)).data[0].id
        try:
            return Replica(self.name, self._model, await self.status(ProbeSalt()))
        except _NoReportError:
            return Replica(self.name, self._model, None)

    async def status(self, salt: ProbeSalt) -> ProbeReport:
        """Get a report with the least work for the engine."""
        return (await self.run([1, 1], salt, max_tokens=1)).report

    async def run(
        self,
        prompt: list[int],
        salt: ProbeSalt,
        *,
        load: bool = False,
        store: bool = False,
        max_tokens: int = OUTPUT_TOKENS,
    ) -> Run:
        """Complete a prompt greedily. It uses the host pool and the cards only with `load` or `store`."""
        limits = {}
        if not load:
            limits["max_load_tokens"] = 0
        if not store:
            limits["max_offload_tokens"] = 0
        body = {
            "model": self._model,
            "prompt": prompt,
            "cache_salt": salt.for_engine,
            "kv_transfer_params": limits,
            "max_tokens": max_tokens,
            "temperature": 0,
            "repetition_penalty": 1,
            "ignore_eos": True,
            "logprobs": _TOP_LOGPROBS,
            "return_tokens_as_token_ids": True,
            "stream": True,
        }
        started = time.perf_counter()
        async with self._request("/v1/completions", body, self._timeout) as response:
            first_event = await response.content.readuntil(b"data: ")
            seconds = time.perf_counter() - started
            return self._parse(first_event + await self._read(response), seconds)

    def _parse(self, stream: bytes, seconds: float) -> Run:
        output = []
        report = None
        for line in stream.splitlines():
            if not line.startswith(b"data: {"):
                continue
            event = _Event.model_validate_json(line.removeprefix(b"data: "))
            if event.error:
                raise RequestError(f"{self.name} failed a request: {self._quote(str(event.error))}")
            if event.choices and event.choices[0].logprobs:
                output += event.choices[0].logprobs.steps()
            if event.kv_transfer_params:
                report = event.kv_transfer_params.report
        if report is None:
            raise _NoReportError(f"{self.name} answered without a report from akv's connector")
        if not output:
            raise RequestError(f"{self.name} answered without log probabilities")
        return Run(output, seconds, report)

    @asynccontextmanager
    async def _request(
        self, path: str, body: object, timeout: float
    ) -> AsyncIterator[aiohttp.ClientResponse]:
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
                    raise RequestError(f"{self.name} denies access; set {API_KEY_VARIABLE} to its API key")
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
            fix = "check its URL, and that vLLM is running"
            raise RequestError(f"cannot reach {self.name} ({_describe(error)}); {fix}") from error
        except ValidationError as error:
            fix = "check that it is vLLM, with the same version of akv-client"
            raise RequestError(f"{self.name} answered {path} in an unknown format; {fix}") from error

    async def _read(self, response: aiohttp.ClientResponse) -> bytes:
        body = bytearray()
        async for data in response.content.iter_any():
            body += data
            if len(body) > _MAX_RESPONSE_BYTES:
                raise RequestError(f"{self.name} sent an oversized response; check that it is vLLM")
        return bytes(body)

    def _quote(self, text: str) -> str:
        for secret in filter(None, (self._api_key, urlsplit(self._url).hostname)):
            text = text.replace(secret, "***")
        return repr(text[:_MAX_QUOTED_CHARACTERS])


def _describe(error: Exception) -> str:
    """Name a connection's failure. aiohttp's own text has the address, which a report must not contain."""
    if isinstance(error, aiohttp.InvalidURL):
        return "invalid URL"
    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return "unknown host"
    if isinstance(error, aiohttp.ClientOSError) and error.errno:
        return os.strerror(error.errno).lower()
    return "no complete HTTP response"
