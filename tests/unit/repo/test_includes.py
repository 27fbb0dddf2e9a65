"""The C++ layering check, tools/check_includes.py."""

from pathlib import Path

import pytest

from tests.support.paths import REPO_ROOT
from tools.check_includes import STACKS, allowed_folders, violations


def check_line(tree: Path, folder: str, line: str) -> list[str]:
    """Return the violations of a tree whose only file is in `folder` and contains `line`."""
    directory = tree / folder if folder.startswith("softcard/") else tree / "dataplane/core" / folder
    directory.mkdir(parents=True)
    (directory / "x.cpp").write_text(f"#pragma once\n{line}\n")
    return list(violations(tree))


@pytest.mark.parametrize(
    ("folder", "line"),
    [
        ("nvme", '#include "transport/tcp.hpp"'),
        ("kv", '#include "gateway/dataplane.hpp"'),
        ("base", "#include <nvme/pdu.hpp>"),
        ("softcard/transport", '#include "transport/tcp.hpp"'),
        ("softcard/cli", '  #  include "card/io.hpp"'),
        ("softcard/store", '#include "softcard/transport/receiver.hpp"'),
        ("softcard/transport", '#include "softcard/store/store.hpp"'),
        ("softcard/target", '#include "softcard/cli/options.hpp"'),
        ("gateway/io", '#include "gateway/placement/x.hpp"'),
        ("gateway/session", '#include "gateway/dataplane.hpp"'),
        ("gateway", '#include "softcard/store/store.hpp"'),
        ("python", '#include "softcard/store/store.hpp"'),
        ("gateway/protocol", '#include "integration/core/session.hpp"'),
        ("card", '#include "integration/core/wire_format.hpp"'),
        ("kv", '#include "../card/io.hpp"'),
        ("kv", '#include "dataplane/core/card/io.hpp"'),
    ],
)
def test_reports_forbidden_include_with_line_number(tmp_path: Path, folder: str, line: str) -> None:
    (message,) = check_line(tmp_path, folder, line)
    assert "x.cpp:2: " in message


@pytest.mark.parametrize(
    ("folder", "line"),
    [
        ("gateway", '#include "kv/keys.hpp"'),
        ("gateway", '#include "gateway/session/session.hpp"'),
        ("softcard/transport", '#include "nvme/pdu.hpp"'),
        ("softcard/target", '#include "softcard/store/store.hpp"'),
        ("softcard/target", '#include "softcard/transport/receiver.hpp"'),
        ("card", '#include "card/io.hpp"'),
        ("gateway/protocol", '#include "integration/core/wire_format.hpp"'),
        ("card", '#include "io.hpp"'),
        ("base", "#include <sys/uio.h>"),
        ("base", '// #include "gateway/dataplane.hpp"'),
    ],
)
def test_accepts_allowed_include(tmp_path: Path, folder: str, line: str) -> None:
    assert check_line(tmp_path, folder, line) == []


@pytest.mark.parametrize("folder", ["novel", "gateway/novel"])
def test_reports_unknown_folder(tmp_path: Path, folder: str) -> None:
    (message,) = check_line(tmp_path, folder, "#include <vector>")
    assert f"add {folder}/" in message


def test_repository_has_no_violations() -> None:
    assert list(violations(REPO_ROOT)) == []


def test_only_programs_and_bindings_have_no_dependents() -> None:
    folders = set(" ".join(STACKS).split())
    dependencies = {lower for folder in folders for lower in allowed_folders(folder) - {folder}}
    assert folders - dependencies == {"softcard/cli", "python"}
