"""A node's WireGuard keys, one for each key generation."""

from __future__ import annotations

import base64
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from reconciler.util.files import write_private_file

# Keys are X25519 (RFC 7748), stored one per file in the base64 form that `wg` expects.
#
# They are generated on the node that uses them and readable only by root. Only public keys leave
# the node.


_ACTIVE_GENERATION_FILE = "used"


@dataclass(frozen=True)
class TunnelKey:
    """A WireGuard private key and its public key."""

    private: str = field(repr=False)
    public: str


class TunnelKeyStore(msgspec.Struct, frozen=True):
    """A directory of WireGuard keys, one per generation."""

    directory: Path

    def load_or_create_key(self, generation: int) -> TunnelKey:
        """Return the WireGuard key pair of a key generation (one round of key rotation), creating
        it if its file is missing or invalid.
        """
        path = self.directory / f"{generation}.key"
        with suppress(OSError, ValueError):
            return _make_key_pair(base64.b64decode(path.read_bytes(), validate=True))
        private_key = X25519PrivateKey.generate().private_bytes_raw()
        write_private_file(path, base64.b64encode(private_key))
        return _make_key_pair(private_key)

    def delete_all_except(self, generation: int) -> None:
        """Delete all stored WireGuard keys except the one of the given key generation."""
        for path in self.directory.glob("*.key"):
            if path.stem != str(generation):
                path.unlink(missing_ok=True)

    @property
    def active_generation(self) -> int:
        """The newest WireGuard key generation that this node has used for sending, or 0 if none."""
        try:
            return int((self.directory / _ACTIVE_GENERATION_FILE).read_text())
        except OSError, ValueError:
            return 0

    def set_active_generation(self, generation: int) -> None:
        """Record that this node now sends with the key of `generation`."""
        if generation != self.active_generation:
            write_private_file(self.directory / _ACTIVE_GENERATION_FILE, str(generation).encode())


def _make_key_pair(private: bytes) -> TunnelKey:
    public = X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()
    return TunnelKey(*(base64.b64encode(half).decode() for half in (private, public)))
