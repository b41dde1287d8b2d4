"""Repositories of restic that open at once.

`restic init` chooses a key that takes it half a second to derive, at every call. A key's file says
what it takes, so these are written here, as restic's design document has them.
"""

from __future__ import annotations

import hashlib
import json
import os
from base64 import b64encode
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

_SCRYPT = {"N": 2, "r": 1, "p": 1}
_POLYNOMIAL = "25b468838dcb75"
"""An irreducible one, by which files are cut."""


def begin_repository(folder: Path, password: str) -> None:
    """An empty one, as after `restic init`."""
    for name in ("data", "index", "keys", "locks", "snapshots"):
        (folder / name).mkdir(parents=True)
    master, salt = os.urandom(64), os.urandom(64)
    derived = hashlib.scrypt(password.encode(), salt=salt, n=_SCRYPT["N"], r=_SCRYPT["r"],
                             p=_SCRYPT["p"])
    told = {"encrypt": _text(master[:32]),
            "mac": {"k": _text(master[32:48]), "r": _text(master[48:])}}
    key = json.dumps({"kdf": "scrypt", **_SCRYPT, "salt": _text(salt),
                      "data": _text(_sealed(derived, told))}).encode()
    (folder / "keys" / hashlib.sha256(key).hexdigest()).write_bytes(key)
    (folder / "config").write_bytes(_sealed(master, {
        "version": 2, "id": os.urandom(32).hex(), "chunker_polynomial": _POLYNOMIAL}))


def _sealed(key: bytes, value: object) -> bytes:
    """As JSON, by AES-256-CTR and Poly1305-AES."""
    nonce = os.urandom(16)
    text = Cipher(algorithms.AES(key[:32]), modes.CTR(nonce)).encryptor().update(
        json.dumps(value).encode())
    once = Cipher(algorithms.AES(key[32:48]), modes.ECB()).encryptor().update(nonce)
    return nonce + text + Poly1305.generate_tag(key[48:] + once, text)


def _text(data: bytes) -> str:
    return b64encode(data).decode()
