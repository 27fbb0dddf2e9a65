"""Every command and option of akv that the runbooks mention exists."""

from __future__ import annotations

import re
from collections.abc import Iterator

from tests.support.paths import REPO_ROOT

DOCS = REPO_ROOT / "docs"
_OPTION = re.compile(r"(?<![\w-])--[a-z][a-z-]*")
# The first run of plain words is the subcommand. Later ones are the values of options.
_WORDS = re.compile(r"(?<!\S)[a-z][a-z_-]*(?: [a-z][a-z_-]*)*(?!\S)")
_COMMAND = re.compile(r"(?<![\w/.=-])(?:deploy/)?(clustercli|akv|install-awide-cluster\.sh) ([^|;&(\n]*)")


def commands() -> Iterator[tuple[str, str]]:
    """Yield the program and the arguments of each command in a shell block or in backticks."""
    for page in (DOCS / "cluster/recover.md", DOCS / "cluster/kubernetes.md"):
        for block, inline in re.findall(r"```sh\n(.*?)```|`([^`]+)`", page.read_text(), re.DOTALL):
            for line in (block.replace("\\\n", "") or inline.replace("\n", " ")).splitlines():
                if not line.startswith("helm"):  # whose release is named akv
                    yield from _COMMAND.findall(line)


def test_commands_and_options_exist() -> None:
    # Another test keeps this page equal to the programs' help.
    parts = re.split(r"^#+ (.*)\n", (DOCS / "reference/cli.md").read_text(), flags=re.MULTILINE)
    helps = dict(zip(parts[1::2], parts[2::2], strict=True))
    installer = (REPO_ROOT / "deploy/install-awide-cluster.sh").read_text()
    found = list(commands())
    assert found
    for program, arguments in found:
        if program in helps:
            name = " ".join([program, *_WORDS.findall(arguments)[:1]])
            assert name in helps
            usage = helps[program] + helps[name]
        else:
            usage = installer.partition("Usage:")[2].partition("\nEND")[0]
        assert set(_OPTION.findall(arguments)) <= set(_OPTION.findall(usage)), (program, arguments)
