"""Generate age keys, and decrypt with them. The only module that uses pyrage.

pyrage is imported on first use: it costs memory that most nodes never need, and a client on a
laptop does not have it. A source retries a commit whose decryption failed.
"""

from __future__ import annotations


def generate_age_private_key() -> str:
    """Return a new X25519 private key, as `AGE-SECRET-KEY-1…`."""
    from pyrage import x25519

    return str(x25519.Identity.generate())


def age_public_key(private_key: str) -> str:
    """Return the recipient (`age1…`) that belongs to a private key."""
    from pyrage import x25519

    return str(x25519.Identity.from_str(private_key).to_public())


def decrypt_age_message(private_key: str, armored_message: str) -> bytes | None:
    """Decrypt a message. Return None if it is damaged, or was encrypted for another key."""
    import pyrage

    identity = pyrage.x25519.Identity.from_str(private_key)
    try:
        return bytes(pyrage.decrypt(armored_message.encode(), [identity]))
    except pyrage.DecryptError, OSError:  # damaged armor or payload is an I/O error
        return None
