"""Decrypt a parsed SOPS file with a source's age key, and verify its MAC."""

from __future__ import annotations

import hashlib
import hmac

from reconciler.fsm.secret_encryption import KEY_BYTES, decrypt_file_data
from reconciler.language.sops_file import RESTORE_FILE_HINT, SopsFile, SopsFileError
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
        if plain is None:
            raise SopsFileError(
                f"entry {quote_for_message(value.name)} was modified, renamed or copied from "
                "another file, so the file fails its MAC check",
                hint=RESTORE_FILE_HINT,
            )
        if value.iv or not file.mac_only_encrypted:
            digest.update(plain)
        # SOPS encrypts a boolean as `True`, but shows it as `true`.
        is_boolean = value.type == "bool" and plain in (b"True", b"False")
        entries[value.name] = plain.lower() if is_boolean else plain
    mac = decrypt_file_data(data_key, file.mac.iv, file.last_modified.encode(), file.mac.data)
    if mac is None or not hmac.compare_digest(mac, digest.hexdigest().upper().encode()):
        raise SopsFileError(
            "its MAC does not match: the file was edited or merged without sops",
            hint=RESTORE_FILE_HINT,
        )
    return entries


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
