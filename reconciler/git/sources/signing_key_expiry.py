"""Read when the keys of `--require-signed` stop being accepted. Pure.

OpenPGP packets are described in RFC 9580, sections 4.2, 5.2.3 and 5.5.2. Signatures are not
verified here, because the result is only used for a warning.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import lru_cache

import msgspec

_ARMOR_RE = re.compile(r"BEGIN PGP PUBLIC KEY BLOCK-----.*?\n\s*\n([A-Za-z0-9+/\s]+)", re.DOTALL)
_VALID_BEFORE_RE = re.compile(r'^([^#\s]\S*) .*?valid-before="?(\d{8,14})', re.I | re.MULTILINE)
_SIGNATURE = 2
_PRIMARY_KEY = 6
_SUBKEY = 14
_CREATED = 2
_KEY_LIFETIME = 9
_KEY_FLAGS = 27
_CAN_SIGN = 0x02
_NEVER_S = 1 << 40


class _Key(msgspec.Struct):
    """A primary key or subkey, with the settings of its newest self-signature."""

    created_s: int
    signed_s: int = -1
    expires_s: int = _NEVER_S
    can_sign: bool = False


@lru_cache(64)
def list_signing_key_expiries(signers: str) -> tuple[tuple[str, int], ...]:
    """Return the name and the expiry time in ms of each key that expires. Skips malformed keys."""
    expiries: dict[str, int] = {}
    for principal, digits in _VALID_BEFORE_RE.findall(signers):
        with contextlib.suppress(ValueError):
            at = datetime.strptime(digits.ljust(14, "0"), "%Y%m%d%H%M%S").replace(tzinfo=UTC)
            expiries[principal] = max(expiries.get(principal, 0), round(at.timestamp()))
    for block in _ARMOR_RE.findall(signers):
        with contextlib.suppress(ValueError, IndexError):
            expiries |= _read_openpgp_expiries(base64.b64decode(f"{''.join(block.split())}=="))
    return tuple((name, at_s * 1000) for name, at_s in expiries.items() if at_s < _NEVER_S)


def _read_openpgp_expiries(data: bytes) -> dict[str, int]:
    """Return the time until which each version 4 key can sign, itself or with a subkey."""
    keys_by_id: dict[str, list[_Key]] = {}
    keys: list[_Key] = []
    for tag, body in _iter_packets(data):
        if tag == _PRIMARY_KEY:
            prefixed = b"\x99" + len(body).to_bytes(4)[2:] + body
            key_id = hashlib.sha1(prefixed, usedforsecurity=False).hexdigest()[-16:].upper()
            keys = keys_by_id.setdefault(key_id, []) if body[0] == 4 else []
        if tag in (_PRIMARY_KEY, _SUBKEY):
            keys.append(_Key(int.from_bytes(body[1:5])))
        elif tag == _SIGNATURE and body[0] == 4 and keys:
            fields = dict(_iter_subpackets(body[6 : 6 + int.from_bytes(body[4:6])]))
            key = keys[-1]
            signed_s = int.from_bytes(fields.get(_CREATED, b""))
            # Only self-signatures have key flags.
            if _KEY_FLAGS in fields and signed_s >= key.signed_s:
                lifetime_s = int.from_bytes(fields.get(_KEY_LIFETIME, b""))
                key.expires_s = key.created_s + lifetime_s if lifetime_s else _NEVER_S
                key.signed_s, key.can_sign = signed_s, bool(fields[_KEY_FLAGS][0] & _CAN_SIGN)
    return {key_id: _find_last_signing_time_s(*keys) for key_id, keys in keys_by_id.items()}


def _find_last_signing_time_s(primary: _Key, *subkeys: _Key) -> int:
    """GnuPG signs with a subkey if the key has one for signing."""
    of_subkeys = max((key.expires_s for key in subkeys if key.can_sign), default=_NEVER_S)
    return min(primary.expires_s, of_subkeys)


def _iter_packets(data: bytes) -> Iterator[tuple[int, bytes]]:
    offset = 0
    while offset < len(data):
        header = data[offset]
        if header & 0x40:
            tag = header & 0x3F
            (length, offset) = _read_length(data, offset + 1)
        else:
            end = offset + 1 + (1 << (header & 3))
            tag = header >> 2 & 0x0F
            length = int.from_bytes(data[offset + 1 : end])
            offset = end
        yield tag, data[offset : offset + length]
        offset += length


def _iter_subpackets(data: bytes) -> Iterator[tuple[int, bytes]]:
    offset = 0
    while offset < len(data):
        length, offset = _read_length(data, offset)
        yield data[offset] & 0x7F, data[offset + 1 : offset + length]
        offset += length


def _read_length(data: bytes, offset: int) -> tuple[int, int]:
    """Return a length of one, two or five bytes, and the offset after it."""
    first = data[offset]
    if first < 192:
        return first, offset + 1
    if first < 255:
        return (first - 192 << 8) + data[offset + 1] + 192, offset + 2
    return int.from_bytes(data[offset + 1 : offset + 5]), offset + 5
