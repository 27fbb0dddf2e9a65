"""NVMe-oF identifiers and addresses.

The `Annotated` types are enforced when pydantic parses a record, not when a dataclass is constructed.
"""

from __future__ import annotations

import base64
import re
import secrets
import uuid
import zlib
from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import AfterValidator

from controlplane.base.addresses import AddressError, canonical_host, canonical_port

_SERIAL = re.compile(r"[!-~]{1,20}")
_NQN = re.compile(r"nqn\.[!-~]{1,219}")

# Range of the configurable limit on cards per cluster. The default is also the minimum, and the maximum
# equals `kSlots` in the native code.
DEFAULT_CARD_LIMIT = 8
MAX_CARD_LIMIT = 64
# Drives per software card: the default, and akv-softcard's limit for --file.
DEFAULT_DRIVES_PER_CARD = 8
MAX_DRIVES_PER_CARD = 32
# A drive's rated endurance, in drive writes per day. akv-softcard has the same default and limits.
DEFAULT_DWPD = 3.0
MIN_DWPD = 0.01
MAX_DWPD = 100_000
# Memory of one kv-nvme queue. Each dataplane worker has a queue for each path to a card.
QUEUE_MEMORY_BYTES = 384 << 10


def is_serial(text: str) -> bool:
    """Check for an NVMe serial number: 1 to 20 printable ASCII characters without spaces."""
    return _SERIAL.fullmatch(text) is not None


def is_nqn(text: str) -> bool:
    """Check for an NVMe qualified name: the prefix `nqn.` and at most 223 printable ASCII characters."""
    return _NQN.fullmatch(text) is not None


def is_uuid(text: str) -> bool:
    """Check for a hyphenated UUID in either case."""
    try:
        return str(uuid.UUID(text)) == text.lower()
    except ValueError:
        return False


def is_service_id(text: str) -> bool:
    """Check for a decimal port from 1 to 65535 without leading zeros."""
    try:
        return canonical_port(text) == text
    except AddressError:
        return False


def _require_serial(text: str) -> str:
    if not is_serial(text):
        raise ValueError("is not a serial number; write the 1 to 20 characters that `nvme list` shows")
    return text


def _require_nqn(text: str) -> str:
    if not is_nqn(text):
        raise ValueError('is not an NVMe qualified name; write "nqn." and up to 219 more characters')
    return text


Serial = Annotated[str, AfterValidator(_require_serial)]
Nqn = Annotated[str, AfterValidator(_require_nqn)]
# A malformed UUID is read as unknown, which lets the initiator use any KV namespace of the card.
NamespaceUuid = Annotated[str, AfterValidator(lambda text: text if is_uuid(text) else "")]


@dataclass(frozen=True, slots=True, order=True)
class CardPath:
    """NVMe-oF address of a card: transport, canonical IP address or host name, and decimal port.

    With `insecure_skip_verify`, any target at this address is accepted as the card without authentication.
    """

    transport: Literal["tcp", "rdma"]
    traddr: Annotated[str, AfterValidator(canonical_host)]
    trsvcid: Annotated[str, AfterValidator(canonical_port)]
    insecure_skip_verify: bool = False


@dataclass(frozen=True, slots=True)
class DriveWarning:
    """A warning about a drive of a running card, which uses the drive only if `slow` or `full` is set."""

    drive: str
    reason: str
    slow: bool = False
    full: bool = False

    @property
    def state(self) -> Literal["full", "slow", "unused"]:
        if self.full:
            return "full"
        return "slow" if self.slow else "unused"


def new_card_key() -> str:
    """Return a random DH-HMAC-CHAP key in the format of `nvme gen-dhchap-key`."""
    return format_card_key(secrets.token_bytes(32))


def format_card_key(key: bytes) -> str:
    """Encode 32 secret bytes as a DH-HMAC-CHAP key (NVMe Base Specification 2.0, section 8.13.5.8)."""
    return f"DHHC-1:00:{base64.b64encode(key + zlib.crc32(key).to_bytes(4, 'little')).decode()}:\n"
