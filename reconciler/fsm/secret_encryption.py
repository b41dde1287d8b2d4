"""Encrypt and decrypt secrets and files with the cluster key."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from reconciler.errors import MillError
from reconciler.fsm.state import State
from reconciler.fsm.state_records import EncryptedText, Secret

# Values are encrypted with the cluster key, and files with a key derived from a passphrase.


NONCE_BYTES = 12
KEY_BYTES = 32
MAX_SECRET_VALUE_BYTES = 256 * 1024
"""Half the size limit of a log entry."""
_AGE_KEY_PREFIX = "age key of "


class DecryptionError(MillError):
    """Raised if a value cannot be decrypted with the cluster key."""

    problem_type = "cannot-unseal"


def encrypt_secret_value(key: bytes, nonce: bytes, name: str, value: str) -> bytes:
    """Encrypt a secret's value with the 32-byte cluster key."""
    return AESGCM(key).encrypt(nonce, value.encode(), name.encode())


def encrypt_with_new_nonce(
    key: bytes, random: Callable[[int], bytes], name: str, value: str
) -> EncryptedText:
    """Encrypt a value with a fresh random nonce, and return it in the form that the
    state stores.
    """
    nonce = random(NONCE_BYTES)
    return EncryptedText(nonce, encrypt_secret_value(key, nonce, name, value))


class SecretEncryptor(msgspec.Struct, frozen=True):
    """Encrypts new values of secrets with the cluster key."""

    cluster_key: bytes
    random_bytes: Callable[[int], bytes]

    def encrypt(self, name: str, value: str) -> EncryptedText:
        return encrypt_with_new_nonce(self.cluster_key, self.random_bytes, name, value)

    def __repr__(self) -> str:
        return "SecretSealer(***)"


class EncryptedValue(Protocol):
    """A value encrypted with the cluster key, and its nonce, as stored in the state and sent to
    agents.
    """

    @property
    def nonce(self) -> bytes: ...

    @property
    def sealed(self) -> bytes: ...


def decrypt_secret_value(key: bytes, name: str, sealed_value: EncryptedValue) -> str:
    """Decrypt a value. Raises DecryptionError if the key, name and ciphertext do not match."""
    try:
        return AESGCM(key).decrypt(sealed_value.nonce, sealed_value.sealed, name.encode()).decode()
    except InvalidTag as error:
        raise DecryptionError(
            f"cannot decrypt secret {name} with this cluster's key",
            hint="set it again with: mill secret set " + name,
        ) from error


def decrypt_latest_secret_version(key: bytes, secret: Secret) -> str:
    """Return the plaintext of a secret's newest version."""
    return decrypt_secret_value(key, secret.name, secret.versions[-1])


def encrypt_file_data(key: bytes, nonce: bytes, associated_data: bytes, data: bytes) -> bytes:
    """Encrypt `data`. `associated_data` stays unencrypted, but is authenticated with the
    ciphertext.
    """
    return AESGCM(key).encrypt(nonce, data, associated_data)


def decrypt_file_data(
    key: bytes, nonce: bytes, associated_data: bytes, sealed: bytes
) -> bytes | None:
    """Decrypt a file's data. Return None if the key is wrong or the data was modified."""
    try:
        return AESGCM(key).decrypt(nonce, sealed, associated_data)
    except InvalidTag:
        return None


def make_stream_cipher(key: bytes) -> Callable[[bytes], bytes]:
    """Return a function that encrypts or decrypts successive chunks with AES-CTR, which detects no
    change. Use each key for only one stream.
    """
    return Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor().update


def derive_passphrase_key(passphrase: str, salt: bytes, *, n: int, r: int, p: int) -> bytes:
    """Derive a key from a passphrase with scrypt. Needs 128 * n * r bytes of memory, and time
    proportional to p times that.
    """
    kdf = Scrypt(salt=salt, length=KEY_BYTES, n=n, r=r, p=p)
    return kdf.derive(passphrase.encode())


# Secrets generated for a source are stored with all other secrets, so that backups include them.


def webhook_secret_name(source: str) -> str:
    """Return the name of the secret with which a source's forge signs webhooks."""
    return f"git.{source}.webhook"


def deploy_key_secret_name(source: str) -> str:
    """Return the name of the secret that holds the private SSH key generated for a source."""
    return f"git.{source}.key"


def age_key_secret_name(source: str) -> str:
    """Return the name of the secret that holds a source's private age key.

    It has spaces, so no manifest or request can name it, even after the source is removed.
    """
    return _AGE_KEY_PREFIX + source


def is_age_key_secret_name(name: str) -> bool:
    return name.startswith(_AGE_KEY_PREFIX)


def generated_secret_names(state: State) -> frozenset[str]:
    """Return the names of the secrets that mill generated for its own use; no manifest may use
    them.

    A secret with such a name that a user set and assigned to the source belongs to the user.
    """
    names = {webhook_secret_name(name) for name in state.sources}
    names |= {
        deploy_key_secret_name(source.name)
        for source in state.sources.values()
        if source.has_deploy_key or (not source.secret_ref and _is_ssh_url(source.url))
    }
    return frozenset(names & state.secrets.keys())


def _is_ssh_url(url: str) -> bool:
    scheme, separator, _ = url.partition("://")
    return "ssh" in scheme.lower().split("+") if separator else "@" in url and url[0] != "/"
