"""Reads a model's `config.json` from a file, a folder or the Hugging Face Hub."""

from __future__ import annotations

import asyncio
import json
import os
import re
from pathlib import Path
from typing import Any

import aiohttp

_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?", re.ASCII)
_TIMEOUT_S = 30
_MAX_BYTES = 16 << 20
_USE_A_FILE = "or pass the path of its config.json"


def read_config(model: str) -> dict[str, Any]:
    """Return the configuration of a path or a Hub name. `HF_ENDPOINT` and `HF_TOKEN` apply to the Hub.

    Raises:
        ValueError: The model cannot be found or downloaded, or its file is not a JSON object.
        OSError: The file cannot be read.
    """
    path = Path(model)
    if path.exists():
        with (path / "config.json" if path.is_dir() else path).open("rb") as file:
            content = file.read(_MAX_BYTES)
    elif _HUB_NAME.fullmatch(model) and path.suffix != ".json":
        content = asyncio.run(_download(model))
    else:
        raise ValueError(f"{model} is neither a file, a folder nor a Hugging Face name like Qwen/Qwen3-32B")
    try:
        config = json.loads(content)
    except (ValueError, RecursionError):
        config = None
    if not isinstance(config, dict):
        raise ValueError(f"the configuration of {model} is not a JSON object")  # noqa: TRY004
    return config


async def _download(name: str) -> bytes:
    endpoint = (os.environ.get("HF_ENDPOINT") or "https://huggingface.co").rstrip("/")
    headers = {"Authorization": f"Bearer {token}"} if (token := os.environ.get("HF_TOKEN")) else {}
    content = b""
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_TIMEOUT_S), trust_env=True) as session,
            session.get(f"{endpoint}/{name}/resolve/main/config.json", headers=headers) as response,
        ):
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
