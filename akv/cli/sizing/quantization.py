"""The KV cache dtype that vLLM 0.36 derives from a model checkpoint with `--kv-cache-dtype auto`."""

from __future__ import annotations

from typing import Any

from akv.cli.sizing.config_file import ModelFiles
from akv.cli.sizing.fields import language_model, section
from akv.cli.sizing.model import Model, UnsupportedModelError


def automatic_dtype(model: Model, files: ModelFiles) -> str:
    """Return vLLM's name of an FP8 format, or `bfloat16` for any cache of 16 bits.

    Raises:
        UnsupportedModelError: The model checkpoint specifies a 4-bit cache.
    """
    if model.prefers_fp8:
        return "fp8"
    # vLLM reads ModelOpt's own file only if config.json says nothing about quantization.
    top_level = section(files.config, "quantization_config") or files.quantization
    if _is_modelopt(top_level):
        scheme = _cache_scheme(top_level)
        if _is_float(scheme, 4) or str(scheme).lower() == "nvfp4":
            raise UnsupportedModelError(
                model.model_type, "its KV cache is NVFP4, unless --kv-cache-dtype overrides that"
            )
        is_static = isinstance(scheme, dict) and scheme.get("dynamic") is False
        if (is_static and _is_float(scheme, 8)) or str(scheme).lower() == "fp8":
            return "fp8_e4m3"

    settings = top_level or _other_settings(files)
    is_compressed_tensors = _method(settings) in ("compressed-tensors", "compressed_tensors")
    # vLLM's MLA layers ignore the `kv_cache_scheme` of compressed-tensors.
    if is_compressed_tensors and settings.get("kv_cache_scheme") and not model.is_mla:
        return "fp8"
    return "bfloat16"


def declares_quantized_cache(files: ModelFiles) -> bool:
    """Return True if the model checkpoint declares a quantized cache, even in a form that vLLM ignores."""
    places = (section(files.config, "quantization_config"), files.quantization, _other_settings(files))
    return any(map(_cache_scheme, places))


def _other_settings(files: ModelFiles) -> dict[str, Any]:
    nested = section(language_model(files.config), "quantization_config")
    return nested or section(files.config, "compression_config")


def _method(settings: dict[str, Any]) -> str:
    return str(settings.get("quant_method")).lower()


def _is_modelopt(settings: dict[str, Any]) -> bool:
    inner = section(settings, "quantization")
    is_signed = section(settings, "producer").get("name") == "modelopt" or "modelopt_quant_config" in inner
    return _method(settings).startswith("modelopt") or (is_signed and bool(inner.get("quant_algo")))


def _cache_scheme(settings: dict[str, Any]) -> object:
    for name in ("kv_cache_scheme", "kv_cache_quant_algo"):
        if scheme := section(settings, "quantization").get(name) or settings.get(name):
            return scheme
    return None


def _is_float(scheme: object, bits: int) -> bool:
    return isinstance(scheme, dict) and scheme.get("type") == "float" and scheme.get("num_bits") == bits
