"""Test a password against the hash that a database stores. Pure.

A login cannot tell: the server may trust local clients, or accept the account only from elsewhere.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re

_SCRAM_RE = re.compile(rb"SCRAM-SHA-(1|256)\$(\d{1,6}):([^$]+)\$([^:]+):.*")
_CACHING_SHA2_RE = re.compile(rb"\$A\$([0-9A-F]{3})\$(.{20})([./0-9A-Za-z]{43})", re.DOTALL)
_CRYPT_ALPHABET = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"


def is_password_of(password: bytes, user: bytes, stored: bytes) -> bool:
    """Return True if `stored` is a hash of the password, and False also for an unknown method.

    SCRAM credentials have the form of RFC 5803.
    """
    if match := _SCRAM_RE.fullmatch(stored):
        digest = f"sha{match[1].decode()}"
        if digest == "sha1":  # only MongoDB has it
            password = _hash_md5(user + b":mongo:" + password)
        salted = hashlib.pbkdf2_hmac(digest, password, base64.b64decode(match[3]), int(match[2]))
        stored_key = hashlib.new(digest, hmac.digest(salted, b"Client Key", digest)).digest()
        return base64.b64encode(stored_key) == match[4]
    if match := _CACHING_SHA2_RE.fullmatch(stored):
        return _hash_sha256_crypt(password, match[2], int(match[1], 16) * 1000) == match[3]
    mysql_native = hashlib.sha1(hashlib.sha1(password).digest()).hexdigest()  # noqa: S324
    return stored in (b"*" + mysql_native.upper().encode(), b"md5" + _hash_md5(password + user))


def _hash_md5(data: bytes) -> bytes:
    return hashlib.md5(data).hexdigest().encode()  # noqa: S324  # The database chose it.


def _hash_sha256_crypt(password: bytes, salt: bytes, rounds: int) -> bytes:
    """Compute SHA-crypt. The C library's would cut MySQL's salt to 16 bytes."""

    def stretch(data: bytes, size: int = 32) -> bytes:
        return (hashlib.sha256(data).digest() * (size // 32 + 1))[:size]

    size, mixed = len(password), password + salt + password
    bits = (stretch(mixed) if size >> bit & 1 else password for bit in range(size.bit_length()))
    result = stretch(password + salt + stretch(mixed, size) + b"".join(bits))
    key = stretch(password * size, size)
    salt = stretch(salt * (16 + result[0]), len(salt))
    for step in range(rounds):
        middle = (salt if step % 3 else b"") + (key if step % 7 else b"")
        result = stretch(key + middle + result if step % 2 else result + middle + key)
    order = [(21 * group + offset) % 30 for group in range(10) for offset in (20, 10, 0)]
    number = int.from_bytes(bytes(result[index] for index in (*order, 30, 31)), "little")
    return bytes(_CRYPT_ALPHABET[number >> shift & 63] for shift in range(0, 256, 6))
