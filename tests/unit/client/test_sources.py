"""Models and adapters are identified by their content, and not by their path."""

import json
import logging
import os
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from akv_client.connector.adapters import AdapterFingerprints
from akv_client.connector.keys import fingerprint
from akv_client.connector.sources import LARGE_FILE_BYTES, Sources, describe_load_format, describe_remote_code

from akvcli.local.process import wait_until

LOGGER = logging.getLogger(__name__)
LARGE = "0" * LARGE_FILE_BYTES


def write(path: Path, content: object) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content))
    return path


def identify(path: Path, model_id: str | None = None) -> bytes:
    sources = Sources(model_id, LOGGER)
    return fingerprint([sources.weights(str(path)), sources.files(str(path))])


@pytest.fixture
def model(tmp_path: Path) -> Path:
    write(tmp_path / "model/config.json", {})
    return write(tmp_path / "model/model.safetensors", LARGE).parent


@pytest.mark.parametrize("model_id", [None, "named"])
@pytest.mark.parametrize(
    "name",
    [
        "preprocessor_config.json",
        "video_preprocessor_config.json",
        "whisper/preprocessor_config.json",
        "hf_quant_config.json",
        "kv_scales.safetensors",
        "model.safetensors.index.json",
        "params.json",
        "code/modeling.py",
        "mel_filters.npz",
        "kernels/attention.cu",
        "merges.txt",
        "tokenizer.model.v3",
    ],
)
def test_small_file_always_counts(model: Path, name: str, model_id: str | None) -> None:
    fingerprints = {identify(model, model_id)}
    for value in (1, 2):
        write(model / name, {"value": value})
        fingerprints.add(identify(model, model_id))
    assert len(fingerprints) == 3


@pytest.mark.parametrize("name", ["model.safetensors", "tower/pytorch_model.bin", "../indexed.safetensors"])
def test_one_byte_of_the_weights_counts_unless_they_are_named(model: Path, name: str) -> None:
    write(model / "model.safetensors.index.json", {"weight_map": {"layer": "../indexed.safetensors"}})
    write(model / name, 5 * LARGE + "0")
    hashed = identify(model)
    named = identify(model, "named")
    write(model / name, 5 * LARGE + "1")
    assert identify(model) != hashed
    assert identify(model, "named") == named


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


def test_gguf_file_includes_its_shards_and_projector_but_not_its_neighbours(tmp_path: Path) -> None:
    first = write(tmp_path / "q4-00001-of-00002.gguf", 1)
    fingerprints = {identify(first), identify(write(tmp_path / "renamed.gguf", 1)), identify(first)}
    assert len(fingerprints) == 1
    for name in ("q4-00002-of-00002.gguf", "mmproj-f16.gguf", "preprocessor_config.json"):
        write(tmp_path / name, 2)
        fingerprints.add(identify(first))
    assert len(fingerprints) == 4


@pytest.mark.parametrize("target", ["", "model.safetensors"])
def test_path_in_the_settings_counts_by_content(model: Path, tmp_path: Path, target: str) -> None:
    def describe(directory: Path) -> object:
        return Sources(None, LOGGER).settings({"audio": [{"encoder": str(directory / target)}]})

    copy = shutil.copytree(model, tmp_path / "copy")
    assert describe(copy) == describe(model)
    write(copy / "model.safetensors", LARGE + "1")
    assert describe(copy) != describe(model)


def test_settings_that_name_no_model_stay_as_they_are(model: Path) -> None:
    settings = {"output_dir": str(model.parent), "tokens": ["/", "./", "/" + "a" * 5000, "/\0"], "file": ""}
    assert Sources(None, LOGGER).settings(settings) == settings


def test_unreadable_weights_need_a_name() -> None:
    with pytest.raises(ValueError, match="model_id"):
        Sources(None, LOGGER).weights("s3://bucket/model")
    named = Sources("named", LOGGER)
    assert named.weights("s3://bucket/model") == named.weights("s3://mirror/model")
    assert named.auxiliary_model("s3://bucket/draft") != named.auxiliary_model("s3://bucket/other")


def test_files_of_one_name_in_different_directories_all_count(model: Path) -> None:
    files = [write(model / tower / "model.safetensors", 0) for tower in ("audio", "vision")]
    fingerprints = {identify(model)}
    for file in files:
        write(file, 1)
        fingerprints.add(identify(model))
    assert len(fingerprints) == 3


def test_seed_counts_only_for_made_up_weights() -> None:
    assert describe_load_format("dummy", seed=1) != describe_load_format("dummy", seed=2)
    assert describe_load_format("pt", seed=1) == describe_load_format("pt", seed=2)
    assert describe_load_format("pt", seed=1) != describe_load_format("auto", seed=1)


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The commits in the Hugging Face cache by branch, for any repository."""
    commits = {"main": "1111", "tuned": "2222"}

    def snapshot_download(repository: str, revision: str | None, **_: object) -> str:
        return f"/cache/{repository}/snapshots/{commits[revision or 'main']}"

    monkeypatch.setitem(sys.modules, "huggingface_hub", SimpleNamespace(snapshot_download=snapshot_download))
    return commits


@pytest.mark.parametrize("describe", [Sources.weights, Sources.files, Sources.auxiliary_model])
def test_hub_model_counts_by_the_commit_of_its_revision(
    hub: dict[str, str], describe: Callable[[Sources, str, str], object]
) -> None:
    def identify_branch(branch: str) -> object:
        return describe(Sources(None, LOGGER), "someone/model", branch)

    assert identify_branch("tuned") != identify_branch("main")
    hub["main"] = hub["tuned"]
    assert identify_branch("tuned") == identify_branch("main")


def test_code_from_another_repository_counts_by_its_commit(hub: dict[str, str]) -> None:
    auto_map = {"AutoModel": "someone/code--modeling.Model"}
    original = describe_remote_code(auto_map, "someone/model", None)
    hub["main"] = "3333"
    assert describe_remote_code(auto_map, "someone/model", None) != original


def start_engine(directory: Path) -> AdapterFingerprints:
    """Return once new files get a later time than the engine's start. File times lag the clock by a tick."""
    now = time.time_ns()
    wait_until(lambda: write(directory / "clock", 0).stat().st_ctime_ns > now, "the next tick")
    return AdapterFingerprints(now, LOGGER)


def test_adapter_that_changes_in_use_has_no_fingerprint(tmp_path: Path) -> None:
    file = write(tmp_path / "adapter/adapter_model.safetensors", 1)
    copy = shutil.copytree(file.parent, tmp_path / "copy")
    adapters = start_engine(tmp_path)
    first = adapters.get(str(file.parent))
    assert first is not None
    assert adapters.get(str(copy)) == first

    write(file, 2)
    assert adapters.get(str(file.parent)) is None
    assert start_engine(tmp_path).get(str(file.parent)) not in (None, first)
    assert adapters.get("someone/adapter-on-the-hub") is None


@pytest.mark.parametrize("change", ["write", "link", "rename"])
def test_adapter_that_changes_before_its_first_request_is_not_shared(tmp_path: Path, change: str) -> None:
    old, new = (write(tmp_path / name / "adapter_model.bin", name).parent for name in ("old", "new"))
    adapters = start_engine(tmp_path)
    if change == "write":
        write(old / "adapter_model.bin", "new")
    else:
        shutil.rmtree(old)
        if change == "link":
            old.symlink_to(new)
        else:
            new.rename(old)
    private = adapters.get(str(old))
    assert private not in (None, start_engine(tmp_path).get(str(old)))
    assert adapters.get(str(old)) == private


def test_configuration_of_an_adapter_counts(tmp_path: Path) -> None:
    for alpha in ("8", "16"):
        write(tmp_path / alpha / "adapter_model.safetensors", 1)
        write(tmp_path / alpha / "adapter_config.json", {"lora_alpha": alpha})
    adapters = start_engine(tmp_path)
    assert adapters.get(str(tmp_path / "8")) != adapters.get(str(tmp_path / "16"))


def test_change_of_an_adapter_is_noticed_although_its_size_and_mtime_stay(tmp_path: Path) -> None:
    file = write(tmp_path / "adapter/adapter_model.safetensors", 1)
    before = file.stat()
    adapters = start_engine(tmp_path)
    assert adapters.get(str(file.parent)) is not None
    write(file, 2)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert adapters.get(str(file.parent)) is None


@pytest.mark.parametrize("change", ["link", "rename"])
@pytest.mark.parametrize("path", ["current/adapter", "link_to_parent/adapter", "link", "linked_files"])
def test_adapter_whose_parent_is_replaced_before_its_first_request_is_not_shared(
    tmp_path: Path, path: str, change: str
) -> None:
    for release in ("current", "next"):
        write(tmp_path / release / "adapter/adapter_model.bin", release)
    (tmp_path / "link_to_parent").symlink_to("current")
    (tmp_path / "link").symlink_to("current/adapter")
    (tmp_path / "linked_files").mkdir()
    (tmp_path / "linked_files/adapter_model.bin").symlink_to("../current/adapter/adapter_model.bin")
    adapters = start_engine(tmp_path)

    (tmp_path / "current").rename(tmp_path / "previous")
    if change == "link":
        (tmp_path / "current").symlink_to("next")
    else:
        (tmp_path / "next").rename(tmp_path / "current")
    restarted = start_engine(tmp_path)
    assert adapters.get(str(tmp_path / path)) not in (None, restarted.get(str(tmp_path / path)))


def test_new_neighbour_does_not_keep_an_adapter_from_being_shared(tmp_path: Path) -> None:
    adapter = write(tmp_path / "adapters/first/adapter_model.bin", 1).parent
    adapters = start_engine(tmp_path)
    write(tmp_path / "adapters/second/adapter_model.bin", 2)
    assert adapters.get(str(adapter)) == start_engine(tmp_path).get(str(adapter))


def test_adapter_that_loses_a_file_before_its_first_request_is_not_shared(tmp_path: Path) -> None:
    write(tmp_path / "adapter/adapter_model.bin", 1)
    loaded = write(tmp_path / "adapter/adapter_model.safetensors", 2)
    adapters = start_engine(tmp_path)
    loaded.unlink()
    assert adapters.get(str(loaded.parent)) not in (None, start_engine(tmp_path).get(str(loaded.parent)))
