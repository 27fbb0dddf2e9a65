"""Packages and plugins count by the content of their files, wherever and however they were installed."""

import hashlib
import importlib
import os
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from akv_client.identity.code import CodeHasher, find_plugins
from akv_client.identity.keys import fingerprint

GROUP = "some_engine.plugins"
FILES = {
    "some_engine/__init__.py": "__version__ = '1.0.0'",
    "some_engine/models/llama.py": "import unrelated",
    "some_engine/kernels/attention.cu": "a",
    "some_engine/kernels/tuning.json": "a",
    "some_engine/_C.abi3.so": "a",
    "some_plugin.py": "import os, first_helper as helper\ndef install(): from lazy_helper.inner import name",
    "some_plugin-1.dist-info/METADATA": "Name: some-plugin\nVersion: 1\n",
    "some_plugin-1.dist-info/entry_points.txt": f"[{GROUP}]\nsome = some_plugin:install\n",
    "some_plugin-1.dist-info/RECORD": "some_plugin.py,sha256=stale,1\nsecond_package/__init__.py,,\n",
    "second_package/__init__.py": "",
    "first_helper.py": "def load():\n  import some_library, akv_client, absent\n  __import__('deep_helper')",
    "deep_helper.py": "",
    "lazy_helper/__init__.py": "",
    "lazy_helper/inner.py": "",
    "lazy_helper/steering.pt": "a",
    "some_library/__init__.py": "import unrelated",
    "some_library-1.dist-info/METADATA": "Name: some-library\nVersion: 1\n",
    "some_library-1.dist-info/RECORD": "some_library/__init__.py,,\n",
    "some_worker.py": "",
    "unrelated.py": "",
}
MODULES = ("some_engine", "some_plugin", "first_helper", "sitecustomize")


def write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def identify(*path: Path, allowed: list[str] | None = None, started_ns: int | None = None) -> bytes:
    """Return the fingerprint of an engine that starts with these directories on its `sys.path`."""
    with pytest.MonkeyPatch.context() as patch:
        for directory in reversed(path):
            patch.syspath_prepend(directory)
        for name in MODULES:
            sys.modules.pop(name, None)
        for name in MODULES if (path[0] / "sitecustomize.py").exists() else MODULES[:-1]:
            importlib.import_module(name)
        hasher = CodeHasher(hashlib.sha256, started_ns or time.time_ns())
        extensions = hasher.extensions(
            "some_engine", find_plugins(GROUP, allowed), ["some_worker.Worker"], []
        )
        return fingerprint([hasher.packages(["some_engine"]), extensions])


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Path]:
    for name, text in FILES.items():
        write(tmp_path / "site" / name, text)
    saved = {name: sys.modules[name] for name in MODULES if name in sys.modules}
    yield tmp_path / "site"
    for name in MODULES:
        sys.modules.pop(name, None)
    sys.modules.update(saved)


@pytest.mark.parametrize(
    "name", [name for name in FILES if "dist-info" not in name and name != "unrelated.py"]
)
def test_edit_changes_the_fingerprint_whatever_the_files_times(site: Path, name: str) -> None:
    original = identify(site)
    status = (site / name).stat()
    write(site / name, "b" if FILES[name] == "a" else FILES[name] + "\n# edited")
    os.utime(site / name, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert identify(site) != original


@pytest.mark.parametrize(
    "name",
    ["some_engine/models/new.py", "some_engine/new.pyc", "some_engine/libnew.so.1", "sitecustomize.py"],
)
def test_added_file_changes_the_fingerprint(site: Path, name: str) -> None:
    original = identify(site)
    write(site / name, "")
    assert identify(site) != original


def test_other_installation_of_the_same_code_has_the_same_fingerprint(site: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(site, tmp_path / "copy", copy_function=shutil.copyfile)
    generated = (
        "__pycache__/llama.cpython-399.pyc",
        "__pycache__/kernel.nbi",
        "llama.pyc",
        ".cache/kernel.so",
    )
    for name in (*generated, "llama.py.orig", "llama.py~", "build.log"):
        write(copy / "some_engine/models" / name, "a")
    (copy / "some_engine/models/loop").symlink_to(copy / "some_engine")
    (copy / "absent").mkdir()
    write(copy / "absent/script.py", "")
    write(copy / "unrelated.py", "# edited")
    record = "__pycache__/some_plugin.pyc,,\n../../bin/tool,,\nsecond_package/__init__.py,,\n"
    write(copy / "some_plugin-1.dist-info/RECORD", record)
    assert identify(copy) == identify(site)


def test_overlay_counts_in_place_of_the_installed_package(site: Path, tmp_path: Path) -> None:
    overlay = tmp_path / "overlay"
    write(overlay / "some_engine/__init__.py", FILES["some_engine/__init__.py"])
    for name in ("models", "kernels", "_C.abi3.so"):
        (overlay / "some_engine" / name).symlink_to(site / "some_engine" / name)
    assert identify(overlay, site) == identify(site)
    write(overlay / "some_engine/__init__.py", "")
    assert identify(overlay, site) != identify(site)


def test_editable_plugin_counts_by_its_sources(site: Path, tmp_path: Path) -> None:
    sources = tmp_path / "sources"
    sources.mkdir()
    (site / "some_plugin.py").rename(sources / "some_plugin.py")
    write(site / "some_plugin-1.dist-info/RECORD", "__editable___some_plugin_finder.py,,\n")
    original = identify(site, sources)
    write(site / "__editable___some_plugin_finder.py", f"MAPPING = '{sources}'")
    assert identify(site, sources) == original
    write(sources / "some_plugin.py", FILES["some_plugin.py"] + "\n# edited")
    assert identify(site, sources) != original


def test_package_in_a_zip_file_counts(site: Path, tmp_path: Path) -> None:
    def identify_archive(name: str) -> bytes:
        (tmp_path / name).mkdir()
        return identify(Path(shutil.make_archive(str(tmp_path / name / "code"), "zip", site)), site)

    original = identify_archive("original")
    write(site / "some_engine/models/llama.py", "")
    assert identify_archive("edited") != original


def test_module_that_an_import_hook_has_redirected_counts(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = identify(site)
    module = type(sys)("some_engine.models.llama")
    module.__file__ = str(site / "unrelated.py")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    assert identify(site) != original


def test_plugin_counts_only_if_it_is_loaded(site: Path) -> None:
    original = identify(site, allowed=["other"])
    assert identify(site, allowed=["some"]) == identify(site) != original
    write(site / "some_plugin.py", "")
    assert identify(site, allowed=["other"]) == original


def test_akvs_own_plugin_does_not_count() -> None:
    importlib.import_module("akv_client.plugins")
    assert not find_plugins("vllm.general_plugins", ["akv"])


def test_code_that_changed_after_the_start_matches_no_other_engine(site: Path) -> None:
    for file in site.rglob("*"):
        os.utime(file, (1, 1))  # This sets the ctime to the present, as a new hard link does.
    started_ns = 2 * 10**9
    assert identify(site, started_ns=started_ns) == identify(site)
    (site / "some_engine/models/llama.py").touch()
    assert (
        len({identify(site), identify(site, started_ns=started_ns), identify(site, started_ns=started_ns)})
        == 3
    )
