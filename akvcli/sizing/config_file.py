"""Reads a model's configuration from a file, a folder or the Hugging Face Hub."""

from __future__ import annotations

import asyncio
import json
import os
import re
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp

_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?", re.ASCII)
_TIMEOUT_S = 30
_MAX_BYTES = 16 << 20
_USE_A_FILE = "or pass the path of its config.json"
_CONFIG = "config.json"
_QUANTIZATION = "hf_quant_config.json"


@dataclass(frozen=True)
class ModelFiles:
    """The content of `config.json`, and of ModelOpt's `hf_quant_config.json` if the model has one."""

    config: dict[str, Any]
    quantization: dict[str, Any] = field(default_factory=dict)


def read_files(model: str) -> ModelFiles:
    """Return the configuration of a path or a Hub name. `HF_ENDPOINT` and `HF_TOKEN` apply to the Hub.

    Raises:
        ValueError: The model cannot be found or downloaded, or a file is not a JSON object.
        OSError: A file cannot be read.
    """
    path = Path(model)
    if path.exists():
        path = path / _CONFIG if path.is_dir() else path
        config = _read(path)
        # In a folder with several models, `x_config.json` goes with `x_hf_quant_config.json`.
        beside = path.with_name(path.name.removesuffix(_CONFIG) + _QUANTIZATION)
        quantization = _read(beside) if beside.exists() else b"{}"
    elif _HUB_NAME.fullmatch(model) and path.suffix != ".json":
        config = asyncio.run(_download(model, _CONFIG))
        quantization = asyncio.run(_download(model, _QUANTIZATION, if_missing=b"{}"))
    else:
        raise ValueError(f"{model} is neither a file, a folder nor a Hugging Face name like Qwen/Qwen3-32B")
    return ModelFiles(
        _parse(config, f"the configuration of {model}"), _parse(quantization, f"{_QUANTIZATION} of {model}")
    )


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_MAX_BYTES)


def _parse(content: bytes, description: str) -> dict[str, Any]:
    try:
        document = json.loads(content)
    except (ValueError, RecursionError):
        document = None
    if not isinstance(document, dict):
        raise ValueError(f"{description} is not a JSON object")  # noqa: TRY004
    return document


async def _download(name: str, file: str, if_missing: bytes | None = None) -> bytes:
    endpoint = (os.environ.get("HF_ENDPOINT") or "https://huggingface.co").rstrip("/")
    headers = {"Authorization": f"Bearer {token}"} if (token := os.environ.get("HF_TOKEN")) else {}
    content = b""
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_TIMEOUT_S), trust_env=True) as session,
            session.get(f"{endpoint}/{name}/resolve/main/{file}", headers=headers) as response,
        ):
            if response.status == HTTPStatus.NOT_FOUND and if_missing is not None:
                return if_missing
            response.raise_for_status()
            while part := await response.content.read(_MAX_BYTES - len(content)):
                content += part
    except aiohttp.ClientResponseError as error:
        # The Hub answers 401 for a name that does not exist, so as not to reveal private ones.
        denied = "it is gated, private or misspelt; set HF_TOKEN to a token with access"
        advice = {401: denied, 403: denied, 404: "check the name"}.get(error.status, "try again")
        raise ValueError(f"{endpoint} answered {error.status} for {name}: {advice}, {_USE_A_FILE}") from None
    except (aiohttp.ClientError, TimeoutError) as error:
        cause = str(error) or f"no answer in {_TIMEOUT_S} s"
        raise ValueError(f"cannot download {name} ({cause}); check HF_ENDPOINT, {_USE_A_FILE}") from None
    return content
