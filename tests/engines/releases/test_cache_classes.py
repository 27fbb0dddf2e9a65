"""Every class with which a release of vLLM manages a KV cache has been reviewed."""

import ast
from pathlib import Path

import pytest
from akv_client.vllm.chunks.cache_classes import MANAGERS, OMITTED_MANAGERS, OMITTED_SPECS, SPECS

from bench.vllm.server import ENGINE_PYTHON
from tests.support.vllm_testbed import RELEASES

# No group has one of these classes.
ABSTRACT = {"AttentionSpec", "UniformTypeKVCacheSpecs", "_HiSparseAuxiliaryManager"}
# The KV of these classes does not follow from a request's prefix, or is not on the device.
REFUSED = {
    *("CrossAttentionManager", "CrossAttentionSpec", "EncoderOnlyAttentionSpec", "RSWAManager", "RSWASpec"),
    *("HiSparseDeviceManager", "HiSparseHostManager", "HiSparseHotManager"),
    *("HiSparseHotSpec", "HiSparseResidentSpec"),
}


def subclasses(file: Path, root: str) -> set[str]:
    names = {root}
    for node in ast.parse(file.read_text()).body:
        if isinstance(node, ast.ClassDef) and names.intersection(map(ast.unparse, node.bases)):
            names.add(node.name)
    return names - {root}


def test_managers_of_the_newest_release_are_reviewed() -> None:
    [file] = ENGINE_PYTHON.parents[1].glob("lib/*/site-packages/vllm/v1/core/single_type_kv_cache_manager.py")
    assert subclasses(file, "SingleTypeKVCacheManager") - ABSTRACT - REFUSED == {*MANAGERS, *OMITTED_MANAGERS}


@pytest.mark.parametrize("release", ["0.26.0", "0.31.0", "0.34.0"])
def test_specs_of_an_older_release_are_reviewed(release: str) -> None:
    specs = subclasses(RELEASES / release / "vllm/v1/kv_cache_interface.py", "KVCacheSpec")
    assert "MLAAttentionSpec" in specs
    assert specs - ABSTRACT - REFUSED <= {*SPECS, *OMITTED_SPECS}
