"""Computes the bytes that a model stores with an engine's settings."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from akv.cli.sizing.catalog import architecture, is_causal, parse_model
from akv.cli.sizing.config_file import ModelFiles
from akv.cli.sizing.layout import DTYPE_BYTES, Engine, Layout, dense_layout, plan_layout
from akv.cli.sizing.model import Model
from akv.cli.sizing.quantization import automatic_dtype, declares_quantized_cache

AUTO = "auto"

_GPUS_PER_SERVER = 8
# Warn if tensor parallelism would multiply the stored bytes by at least this factor. The threshold ignores
# the smaller increases that padding causes.
_NOTABLE_RATIO = 1.2
_POOLING_SUFFIXES = ("Classification", "Model")


@dataclass(frozen=True)
class Footprint:
    """The model's part of a report. `context` is the maximum prompt length in tokens, or 0 if unknown."""

    description: str
    layout: Layout
    context: int
    warnings: list[str]


def derive_footprint(files: ModelFiles, engine: Engine) -> Footprint:
    """Size a known model. The engine's dtype may be `AUTO`.

    Raises:
        UnsupportedModelError: The size of the model's cache is not known.
        ValueError: vLLM would refuse the engine's settings.
    """
    model = parse_model(files.config)
    warnings = list(_connector_warnings(files))
    source = ""
    if engine.kv_cache_dtype == AUTO:
        engine = replace(engine, kv_cache_dtype=automatic_dtype(model, files))
        if DTYPE_BYTES[engine.kv_cache_dtype] == 1:
            source = " (chosen by the checkpoint)"
        else:
            warnings += _fp8_warnings(model, files)
    if model.ignores_fp8 and DTYPE_BYTES[engine.kv_cache_dtype] == 1:
        engine = replace(engine, kv_cache_dtype="bfloat16")
        source = " (vLLM has no FP8 cache for this model)"
    layout = plan_layout(model, engine)
    warnings += _parallel_warnings(model, engine, layout)

    description = f"{model}; {8 * DTYPE_BYTES[engine.kv_cache_dtype]}-bit KV cache{source}"
    return Footprint(description, layout, model.context, warnings)


def given_footprint(bytes_per_token: int, engine: Engine, files: ModelFiles | None) -> Footprint:
    """Size a model from `--bytes-per-token`, assuming that all layers have full attention.

    Args:
        bytes_per_token: The size of one token's KV, summed over all layers and GPUs.
        engine: The engine's settings, which determine only the length of a chunk.
        files: The model's files, if known. Used only to warn if the connector would refuse the model.
    """
    layout = dense_layout(engine, engine.block_size, bytes_per_token, engine.tensor_parallel_size)
    warnings = list(_connector_warnings(files)) if files else []
    return Footprint("sized by --bytes-per-token, as if all layers had full attention", layout, 0, warnings)


def _connector_warnings(files: ModelFiles) -> Iterator[str]:
    """Yield a warning if the vLLM connector (`akv_client.vllm.support`) would refuse this model."""
    name = architecture(files.config)
    if not is_causal(files.config):
        yield "akv refuses this model, because its attention is not causal."
    elif name.endswith(_POOLING_SUFFIXES) and not name.endswith(("LMHeadModel", "ChatModel")):
        yield f"akv refuses {name} if it is served with pooling that needs every token's output."


def _fp8_warnings(model: Model, files: ModelFiles) -> Iterator[str]:
    if declares_quantized_cache(files):
        yield (
            "The checkpoint declares a quantized KV cache in a form that vLLM ignores, so these sizes are "
            "for 16 bits. For 8 bits, pass --kv-cache-dtype fp8 to vLLM and to this command."
        )
    if model.is_mla and model.indexers:
        yield (
            "On Blackwell GPUs, vLLM may choose an FP8 cache for this model. If its log says so, pass "
            "--kv-cache-dtype fp8_e4m3."
        )


def _parallel_warnings(model: Model, engine: Engine, layout: Layout) -> Iterator[str]:
    if engine.tensor_parallel_size > 1:
        return
    try:
        parallel = plan_layout(model, replace(engine, tensor_parallel_size=_GPUS_PER_SERVER))
    except ValueError:
        return
    ratio = parallel.bytes_per_token / layout.bytes_per_token if layout.bytes_per_token else 1
    if ratio >= _NOTABLE_RATIO:
        yield (
            f"These sizes are for one GPU. On {_GPUS_PER_SERVER}, this model stores {ratio:.1f} times as "
            "much per token; pass your --tensor-parallel-size."
        )
