"""The dtype that a checkpoint chooses, and the warnings about a model."""

from __future__ import annotations

from pathlib import Path

import pytest

from akv.cli.sizing.config_file import ModelFiles, read_files
from akv.cli.sizing.footprint import AUTO, Footprint, derive_footprint
from akv.cli.sizing.layout import Engine
from akv.cli.sizing.model import UnsupportedModelError
from bench.model_configs import CONFIGS
from tests.support.model_configs import COMPRESSED_TENSORS, FP8_DECLARATIONS, write_model

LLAMA = "Llama-3.3-70B"


def footprint_of(name: str, ranks: int = 1, **changes: object) -> Footprint:
    return derive_footprint(ModelFiles(CONFIGS[name] | changes), Engine(AUTO, ranks))


@pytest.mark.parametrize("form", FP8_DECLARATIONS)
def test_fp8_cache_is_followed_or_warned_of(form: str, tmp_path: Path) -> None:
    fields, quantization, is_followed = FP8_DECLARATIONS[form]
    write_model(tmp_path, CONFIGS[LLAMA] | fields, quantization)
    footprint = derive_footprint(read_files(str(tmp_path / "config.json")), Engine(AUTO))
    assert footprint.layout.bytes_per_token == (160 if is_followed else 320) * 1024
    assert bool(footprint.warnings) != is_followed


def test_fp8_weights_leave_the_cache_alone() -> None:
    assert footprint_of(LLAMA, quantization_config={"quant_method": "fp8"}) == footprint_of(LLAMA)


def test_mla_ignores_compressed_tensors() -> None:
    footprint = footprint_of("DeepSeek-V3", quantization_config=COMPRESSED_TENSORS)
    assert footprint.layout == footprint_of("DeepSeek-V3").layout
    assert "--kv-cache-dtype fp8" in footprint.warnings[0]


def test_four_bit_cache_is_refused() -> None:
    with pytest.raises(UnsupportedModelError, match="NVFP4"):
        footprint_of(LLAMA, quantization_config={"quant_method": "modelopt", "kv_cache_quant_algo": "NVFP4"})


def test_warns_if_more_gpus_store_copies() -> None:
    [warning] = footprint_of("Kimi-K3").warnings
    assert "--tensor-parallel-size" in warning
    assert not footprint_of("Kimi-K3", ranks=8).warnings


def test_warns_of_pooling() -> None:
    [warning] = footprint_of(LLAMA, architectures=["LlamaModel"]).warnings
    assert "akv refuses" in warning
