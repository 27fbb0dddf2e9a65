"""The client's Python constants equal those of integration/core/wire_format.hpp."""

import subprocess

from akv_client import LoadMiss, Status
from akv_client._protocol import handshake, wire
from akv_client.values import MEMORY_CARD

from tests.support.paths import REPO_ROOT

OPCODES = ["HELLO", "CANCEL", "REPORT", "PUT", "GET", "EXISTS", "STATS", "CLEAR", "ANCHOR", "ANNOUNCE"]

# The C++ expression for each Python constant.
COUNTERPARTS = {
    **{name: f"Opcode::{name.lower()}" for name in OPCODES},
    "DELETE": "Opcode::remove",
    "REGISTER": "Opcode::register_region",
    "REPLY": "kReply",
    "RELEASED": "kReply | int(Opcode::released)",
    "ERROR": "kErrorOpcode",
    "PREFIX_ONLY": "kPrefixOnly",
    "ANCHORED": "kAnchored",
    "TRAILING": "kTrailing",
    "NO_COPY": "kNoCopy",
    "MEMORY_ONLY": "kMemoryOnly",
    "AUTH_REQUIRED": "FrameStatus::auth_required",
    "AUTH_FAILED": "FrameStatus::auth_failed",
    "UNSUPPORTED": "FrameStatus::unsupported",
    "LOOKUP_DECLINED": "MissReason::lookup_declined",
    "RESTORED_TOKENS": "EngineCounter::restored_tokens",
    "PREFILL_SAVED_MS": "EngineCounter::prefill_saved_ms",
    "HISTORY": "kHistory",
    "TENANT": "kTenant",
    "KEY_BYTES": "kKeyBytes",
    "ENTRY_BYTES": "kTransferEntryBytes",
    "MAX_PREFIX_KEYS": "kMaxPrefix",
    "MAX_HELLO_BYTES": "kMaxBodyBeforeHello",
    "MAX_ANNOUNCEMENT_BYTES": "kMaxAnnouncementBytes",
    "FEATURE_ARENA": "kFeatureArena",
    "FEATURE_REGIONS": "kFeatureRegions",
    "FEATURE_PIDFD": "kFeaturePidfd",
    "FEATURE_RELEASE_SOCKET": "kFeatureReleaseSocket",
    "FEATURE_FENCE": "kFeatureFence",
    "FEATURE_IMMUTABLE_VALUES": "kFeatureImmutableValues",
    "FEATURE_MAX_AGE": "kFeatureMaxAge",
    "NONCE_BYTES": "kNonceBytes",
    "_OLDEST_VERSION": "kOldestVersion",
    "_VERSION": "kVersion",
    "BACKLOG_VERSION": "kBacklogVersion",
}
# The native code does not check these limits.
PYTHON_ONLY = {"MAX_MODEL_NAME", "_MAX_FRAME"}


def test_python_constants_match_the_header() -> None:
    constants = {name: value for name, value in (vars(wire) | vars(handshake)).items() if type(value) is int}
    assert constants.keys() - PYTHON_ONLY == COUNTERPARTS.keys()
    expected = {
        **{expression: constants[name] for name, expression in COUNTERPARTS.items()},
        **{f"FrameStatus::{name.lower()}": value for value, name in wire._REFUSALS.items()},
        **{f"EntryStatus::{status.name.lower()}": status.value for status in Status},
        **{f"MissReason::load_{reason.name.lower()}": reason.value for reason in LoadMiss},
        "kMagic": int.from_bytes(wire.MAGIC, "little"),
        "kMemoryCard": MEMORY_CARD,
        "kHeaderBytes": wire.HEADER.size,
        "kWelcomeBytes": handshake._REPLY.size,
    }
    source = ['#include "integration/core/wire_format.hpp"', "using namespace akv::wire;"]
    for expression, value in expected.items():
        source.append(f'static_assert(long({expression}) == {value}, "Python has {expression} = {value}");')
    compiler = subprocess.run(
        ["c++", "-std=c++20", "-fsyntax-only", f"-I{REPO_ROOT}", "-xc++", "-"],
        input="\n".join(source),
        capture_output=True,
        text=True,
        check=False,
    )
    assert compiler.returncode == 0, compiler.stderr
