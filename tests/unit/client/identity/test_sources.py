"""Models are identified by their content, and not by their path."""

import json
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from akv_client.identity.keys import fingerprint
from akv_client.identity.sources import Sources, describe_remote_code

from tests.support.hub_cache import add_snapshot


def write(path: Path, content: object) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content))
    return path


def identify(source: Path | str, revision: str | None = None) -> bytes:
    return fingerprint(Sources().files(str(source), revision))


@pytest.fixture
def model(tmp_path: Path) -> Path:
    write(tmp_path / "model/config.json", {})
    write(tmp_path / "model/model.safetensors.index.json", {"weight_map": {"layer": "model.safetensors"}})
    return write(tmp_path / "model/model.safetensors", 0).parent


@pytest.mark.parametrize(
    "name",
    [
        "preprocessor_config.json",
        "video_preprocessor_config.json",
        "whisper/preprocessor_config.json",
        "hf_quant_config.json",
        "kv_scales.safetensors",
        "model_scales.pt",
        "tower/pytorch_model.bin",
        "params.json",
        "code/modeling.py",
        "mel_filters.npz",
        "kernels/attention.cu",
        "merges.txt",
        "tokenizer.model.v3",
    ],
)
def test_file_that_the_model_may_read_counts(model: Path, name: str) -> None:
    fingerprints = {identify(model)}
    for value in (1, 2):
        write(model / name, {"value": value})
        fingerprints.add(identify(model))
    assert len(fingerprints) == 3


@pytest.mark.parametrize(
    "names",
    [
        ["tuned.safetensors"],
        ["tuned.pt"],
        ["model.safetensors", "pytorch_model-00001-of-00002.bin", "consolidated.00.pth", "onnx/model.onnx"],
        ["model-rank-0-part-0.safetensors"],
        ["tensors/first.safetensors", "model.safetensors.index.json"],
    ],
)
def test_checkpoint_does_not_count(model: Path, tmp_path: Path, names: list[str]) -> None:
    other = write(tmp_path / "other/config.json", {}).parent
    for name in names:
        write(other / name, {"weight_map": {"layer": names[0]}})
    assert identify(other) == identify(model)


def test_tensors_in_another_format_than_the_checkpoint_count_without_an_index(tmp_path: Path) -> None:
    write(tmp_path / "tuned.safetensors", 0)
    original = identify(tmp_path)
    write(tmp_path / "scales.pt", 0)
    assert identify(tmp_path) != original


def test_copy_with_stray_files_is_the_same_model(model: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(model, tmp_path / "copy")
    for name in (
        "README.md",
        "serve.log",
        "generation_config.json",
        ".cache/a.json",
        "checkpoint-50/model.bin",
    ):
        write(copy / name, "stray")
    (copy / "loop").symlink_to(copy)
    (copy / "dangling.json").symlink_to("missing")
    for directory in (model, copy):
        write(directory / "config.json", {"_name_or_path": directory.name, "tower": str(directory)})
    assert identify(copy) == identify(model)


def test_directory_of_arrays_that_the_configuration_names_counts(model: Path, tmp_path: Path) -> None:
    mean = write(tmp_path / "statistics/mean.npy", 1)
    write(model / "config.json", {"statistics_dir": str(mean.parent)})
    original = identify(model)
    write(mean, 2)
    assert identify(model) != original


def test_linked_directory_counts(model: Path, tmp_path: Path) -> None:
    (model / "tower").symlink_to(write(tmp_path / "tower/model.bin", 1).parent)
    original = identify(model)
    write(tmp_path / "tower/model.bin", 2)
    assert identify(model) != original


def test_gguf_file_includes_its_projector_but_not_its_neighbours(tmp_path: Path) -> None:
    first = write(tmp_path / "q4.gguf", 1)
    fingerprints = {identify(first), identify(write(tmp_path / "q8.gguf", 2)), identify(first)}
    assert len(fingerprints) == 1
    for name in ("mmproj-f16.gguf", "preprocessor_config.json"):
        write(tmp_path / name, 2)
        fingerprints.add(identify(first))
    assert len(fingerprints) == 3


@pytest.mark.parametrize("target", ["", "model.safetensors"])
def test_path_in_the_settings_counts_by_content(model: Path, tmp_path: Path, target: str) -> None:
    def describe(directory: Path) -> object:
        return Sources().settings({"audio": [{"encoder": str(directory / target)}]})

    copy = shutil.copytree(model, tmp_path / "copy")
    assert describe(copy) == describe(model)
    write(copy / "model.safetensors", 1)
    assert describe(copy) != describe(model)


def test_settings_that_name_no_model_stay_as_they_are(model: Path) -> None:
    settings = {"output_dir": str(model.parent), "tokens": ["/", "./", "/" + "a" * 5000, "/\0"], "file": ""}
    assert Sources().settings(settings) == settings


def test_source_that_cannot_be_read_counts_by_its_name() -> None:
    assert identify("s3://bucket/draft") != identify("s3://bucket/other")


def test_files_of_one_name_in_different_directories_all_count(model: Path) -> None:
    files = [write(model / tower / "model.safetensors", 0) for tower in ("audio", "vision")]
    fingerprints = {identify(model)}
    for file in files:
        write(file, 1)
        fingerprints.add(identify(model))
    assert len(fingerprints) == 3


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty Hugging Face cache. Only the engines' environment has the real client."""

    def snapshot_download(repository: str, revision: str | None, **_: object) -> Path:
        directory = tmp_path / "hub" / f"models--{repository.replace('/', '--')}"
        return directory / "snapshots" / (directory / "refs" / (revision or "main")).read_text()

    monkeypatch.setitem(sys.modules, "huggingface_hub", SimpleNamespace(snapshot_download=snapshot_download))
    return tmp_path / "hub"


def test_hub_model_counts_by_the_commit_of_its_revision(hub: Path, model: Path) -> None:
    add_snapshot(hub, "someone/model", model, commit="1")
    add_snapshot(hub, "someone/model", model, commit="2", branch="tuned")
    assert identify("someone/model", "tuned") != identify("someone/model")
    add_snapshot(hub, "someone/model", model, commit="2")
    assert identify("someone/model", "tuned") == identify("someone/model")


def test_hub_model_is_the_same_offline_and_with_more_of_its_files(hub: Path, model: Path) -> None:
    snapshot = add_snapshot(hub, "someone/model", model)
    online = identify("someone/model")
    for name in ("vocab.json", "tower/model.bin"):
        write(model / name, name)
    add_snapshot(hub, "someone/model", model)
    assert identify(snapshot) == identify("someone/model") == online


@pytest.mark.parametrize("replace_link", [False, True])
def test_file_that_was_edited_in_the_hub_cache_counts(hub: Path, model: Path, replace_link: bool) -> None:
    write(model / "modeling.py", "published")
    snapshot = add_snapshot(hub, "someone/model", model)
    published = identify(snapshot)
    if replace_link:
        (snapshot / "modeling.py").unlink()
    write(snapshot / "modeling.py", "edited")
    assert identify(snapshot) == identify("someone/model") != published


def test_code_from_another_repository_counts_by_its_commit(hub: Path, model: Path) -> None:
    auto_map = {"AutoModel": "someone/code--modeling.Model"}
    add_snapshot(hub, "someone/code", model, commit="1")
    original = describe_remote_code(auto_map, None)
    add_snapshot(hub, "someone/code", model, commit="2")
    assert describe_remote_code(auto_map, None) != original
