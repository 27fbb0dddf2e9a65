"""Reads a model's configuration from a file, a folder or the Hugging Face Hub."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?", re.ASCII)
_MAX_BYTES = 16 << 20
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
        return ModelFiles(config, _read(beside) if beside.exists() else {})
    if _HUB_NAME.fullmatch(model) and path.suffix != ".json":
        from akv.cli.sizing.hub import download  # noqa: PLC0415 - slow import

        config = _parse(download(model, _CONFIG, _MAX_BYTES), f"{_CONFIG} of {model}")
        quantization = download(model, _QUANTIZATION, _MAX_BYTES, if_missing=b"{}")
        return ModelFiles(config, _parse(quantization, f"{_QUANTIZATION} of {model}"))
    raise ValueError(f"{model} is neither a file, a folder nor a Hugging Face name like Qwen/Qwen3-32B")


def _read(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        return _parse(file.read(_MAX_BYTES), str(path))


def _parse(content: bytes, description: str) -> dict[str, Any]:
    try:
        document = json.loads(content)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"{description} is not UTF-8 text in line {line}; save it as UTF-8") from None
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{description} is not valid JSON: {error}") from None
    if not isinstance(document, dict):
        raise ValueError(f"{description} is not a JSON object")  # noqa: TRY004
    return document
