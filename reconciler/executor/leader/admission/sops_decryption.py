"""Decrypt a parsed SOPS file with a source's age key, and verify its MAC."""

from __future__ import annotations

import codecs
import hashlib
import hmac

from reconciler.fsm.secret_encryption import KEY_BYTES, decrypt_file_data
from reconciler.language.sops_file import SopsFile, SopsValue
from reconciler.language.sops_formats import RESTORE_FILE_HINT, SopsFileError
from reconciler.language.source_text_and_errors import quote_for_message
from reconciler.pki.age_keys import age_public_key, decrypt_age_message

_MAC_ONLY_ENCRYPTED_PREFIX = hashlib.sha256(b"sops").digest()
"""With `mac_only_encrypted`, SOPS hashes this first, so that the setting cannot be switched."""


def decrypt_sops_file(file: SopsFile, private_key: str) -> dict[str, bytes]:
    """Return the plain values of a file's entries, by name.

    Raises SopsFileError if the file is not encrypted for this key, or was changed without SOPS.
    """
    data_key = _decrypt_data_key(file, private_key)
    digest = hashlib.sha512(_MAC_ONLY_ENCRYPTED_PREFIX if file.mac_only_encrypted else b"")
    entries: dict[str, bytes] = {}
    for value in file.values:
        plain: bytes | None = value.data
        if value.iv:
            key_path = "".join(f"{key}:" for key in value.path).encode()
            plain = decrypt_file_data(data_key, value.iv, key_path, value.data)
            if plain is None and file.format == "dotenv" and value is file.values[0]:
                # A byte-order mark that was there before encryption is part of the first key.
                plain = decrypt_file_data(
                    data_key, value.iv, codecs.BOM_UTF8 + key_path, value.data
                )
        if plain is None:
            raise SopsFileError(
                f"entry {quote_for_message('.'.join(value.path))} was modified, renamed or "
                "copied from another file, so the file fails its MAC check",
                hint=RESTORE_FILE_HINT,
            )
        if value.iv or not file.mac_only_encrypted:
            digest.update(plain)
        entries[value.name] = _secret_value(file, value, plain)
    mac = decrypt_file_data(data_key, file.mac.iv, file.last_modified.encode(), file.mac.data)
    if mac is None or not hmac.compare_digest(mac, digest.hexdigest().upper().encode()):
        raise SopsFileError(
            "its MAC does not match: the file was edited or merged without sops",
            hint=RESTORE_FILE_HINT,
        )
    return entries


def _secret_value(file: SopsFile, value: SopsValue, plain: bytes) -> bytes:
    if file.format == "dotenv":  # SOPS keeps the CR of a CRLF, and the space in `KEY = value`
        plain = plain.removesuffix(b"\r")
        return plain.lstrip(b" ") if value.path[0].endswith(" ") else plain
    # SOPS encrypts a boolean as `True`, but shows it as `true`.
    return plain.lower() if value.type == "bool" and plain in (b"True", b"False") else plain


def _decrypt_data_key(file: SopsFile, private_key: str) -> bytes:
    public_key = age_public_key(private_key)
    if public_key not in file.data_keys:
        raise SopsFileError(
            f"it is not encrypted for this source's age key, {public_key} (see mill git key)",
            hint="add that key to the recipients in .sops.yaml, then run: sops updatekeys FILE",
        )
    data_key = decrypt_age_message(private_key, file.data_keys[public_key])
    if data_key is None or len(data_key) != KEY_BYTES:
        raise SopsFileError(
            f"its data key for the age key {public_key} is damaged", hint=RESTORE_FILE_HINT
        )
    return data_key
