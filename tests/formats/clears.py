"""The file in which a gateway saves its clears."""

from __future__ import annotations

import json
from hashlib import blake2b
from pathlib import Path

from controlplane.model.namespace_names import Clear
from dataplane.saved_generations import (
    GENERATIONS_VERSION,
    GenerationsFile,
    LostClears,
    PeerGroup,
    SavedGenerations,
)
from tests.formats.recording import Format, Recording, without_prose

# Every version of the file has these fields, and its recording has these values.
SAMPLE = SavedGenerations(
    cluster_uuid="7d444840-9dc0-11d1-b245-5ffdce74fad2",
    revision=12,
    default_generation="0d" * 16,
    namespaces={"recorded": "1e" * 16},
    clears={"caf\u00e9": Clear(1700000000.25, "2f" * 16)},
    own=frozenset({"caf\u00e9"}),
    lost=LostClears(nonce="3a" * 16, affected=frozenset({"0d" * 16})),
)
# The fields that version 2 added.
SINCE_VERSION_2 = {
    "group": PeerGroup(secret_id="4b" * 16, names=frozenset({"gpu1"}), left_with=SAMPLE.clears),
    "card_epoch": 2**62 + 1,
}


def with_checksum(fields: Recording) -> str:
    """Return the content of a file with these fields."""
    document = json.dumps(fields)
    return f"{document}\n{blake2b(document.encode(), digest_size=16).hexdigest()}\n"


def _record(directory: Path) -> Recording:
    file = GenerationsFile(directory)
    file.write(SAMPLE.model_copy(update=SINCE_VERSION_2))
    schema = without_prose(SavedGenerations.model_json_schema())
    return {"exact": {"file": file.path.read_text(encoding="utf-8"), "schema": schema}}


FORMAT = Format(
    "clears", str(GENERATIONS_VERSION), "GENERATIONS_VERSION in dataplane/saved_generations.py", _record
)
