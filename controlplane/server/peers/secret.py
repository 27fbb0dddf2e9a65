"""The secret that all peers have. Only message authentication codes derived from it cross the network."""

from __future__ import annotations

import codecs
import hmac
from dataclasses import dataclass, field
from pathlib import Path

from controlplane.base.files import NotReadableError, permission_problem, read_bounded
from controlplane.base.trusted_paths import UntrustedPathError, require_trusted
from controlplane.base.user_namespace import acts_as_root
from controlplane.model.nvme import format_card_key
from controlplane.server.errors import ServerError

# An eavesdropper can test guesses offline, so a short password would not protect the cards.
_MIN_BYTES = 32
_MAX_BYTES = 4096
CREATE_ADVICE = "run `(umask 077 && openssl rand -hex 32 > FILE)` once, and copy FILE to every server"


@dataclass(frozen=True, slots=True)
class PeerSecret:
    """The content of the file that `--secret` names."""

    value: bytes = field(repr=False)

    @classmethod
    def read(cls, file: Path) -> PeerSecret:
        """Read the secret, without the byte order mark and the surrounding whitespace that editors add.

        Raises:
            ServerError: The file is unreadable, too short, or accessible to other users.
        """
        try:
            path = require_trusted(file, sudo_user=True) if acts_as_root() else file
            value = read_bounded(path, _MAX_BYTES).removeprefix(codecs.BOM_UTF8).strip()
            problem = permission_problem(path.stat().st_mode)
        except UntrustedPathError as error:
            fix = "pass a copy that only root can change"
            raise ServerError(f"--secret: {error.path} {error.problem}; {fix}") from error
        except FileNotFoundError as error:
            # The argument is not repeated, because the user may have passed the secret instead of a file.
            raise ServerError(f"--secret: the file does not exist; {CREATE_ADVICE}") from error
        except OSError as error:
            raise ServerError(f"--secret: cannot read {file}: {error.strerror}") from error
        except NotReadableError as error:
            raise ServerError(f"--secret: {file} {error}") from error
        if len(value) < _MIN_BYTES:
            problem = f"has fewer than {_MIN_BYTES} characters; {CREATE_ADVICE}"
        if problem:
            raise ServerError(f"--secret: {file} {problem}")
        return cls(value)

    def card_key(self) -> str:
        """Return the DH-HMAC-CHAP key of all peers' cards."""
        return format_card_key(self._mac(b"card key", b""))

    def identifier(self) -> str:
        """Return a value that shows whether the secret has changed."""
        return self._mac(b"identifier", b"").hex()

    def sign(self, context: str, message: bytes) -> str:
        """Return a hexadecimal HMAC-SHA-256 of `message` that is valid only in `context`."""
        return self._mac(f"signature {context}".encode(), message).hex()

    def verify(self, context: str, message: bytes, signature: str) -> bool:
        return signature.isascii() and hmac.compare_digest(self.sign(context, message), signature)

    def _mac(self, purpose: bytes, message: bytes) -> bytes:
        key = hmac.digest(self.value, purpose, "sha256")
        return hmac.digest(key, message, "sha256")
