"""An upgraded connector finds none of the blocks that were stored under another version of its keys.

The recordings keys-vllm-1 and keys-vllm-2 come from the connectors of 5dd8b46b and f5619578, and
keys-sglang-1 from both. Those keys do not cover the engine's code, which may have been patched.
"""

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from akv_client import connect

from tests.formats import keys
from tests.formats.recording import Format, load
from tests.support.dataplane import Dataplane, TestCard


@pytest.fixture(scope="module")
def dataplane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dataplane]:
    with Dataplane(tmp_path_factory.mktemp("dataplane")) as process:
        process.apply([TestCard("M0")])
        yield process


def block_keys(file: Path) -> list[bytes]:
    """Return a recording's keys, except that of the checkpoint's hash, which any code may use."""
    recorded = load(file)["exact"]["keys"]
    return [bytes.fromhex(key) for name in recorded.keys() - {"checkpoint"} for key in recorded[name]]


@pytest.mark.parametrize("kind", keys.FORMATS, ids=lambda kind: kind.name)
def test_upgrade_and_rollback_miss_the_engines_blocks_of_other_versions(
    kind: Format, dataplane: Dataplane
) -> None:
    versions = {file: block_keys(file) for file in kind.files()}
    assert len(versions) > 1
    for writer, stored in versions.items():
        with connect(dataplane.client_socket, namespace=uuid4().hex, strict=True, timeout=60) as client:
            client.put(stored, [b"KV"] * len(stored))
            for reader, wanted in versions.items():
                assert set(client.exists(wanted)) == {reader == writer}, f"{reader.name} on {writer.name}"
