"""Validate the list of keys that may sign a source's commits."""

from __future__ import annotations

import re

from reconciler.errors import Unprocessable

MAX_SIGNERS_BYTES = 48 * 1024
"""Below the limit of 64 KiB for a file that a git reader process writes."""
PGP_PUBLIC_KEY_RE = re.compile(
    r"-----BEGIN PGP PUBLIC KEY BLOCK-----\r?\n(?:[A-Za-z]+: .*\r?\n)*\r?\n"
    r"([A-Za-z0-9+/=\s]*?)(?:\r?\n=[A-Za-z0-9+/]{4})?\s*-----END PGP PUBLIC KEY BLOCK-----"
)
_SSH_KEY_PREFIXES = ("ssh-", "ecdsa-", "sk-")


def normalize_allowed_signers(text: str) -> str:
    """Validate the public keys that may sign a source's commits, and return them in the form in
    which they are stored.

    That is lines of an allowed-signers file (ssh-keygen(1)), or armoured OpenPGP keys. A bare ssh
    public key is accepted for any principal. Raises Unprocessable for anything else.
    """
    if len(text.encode()) > MAX_SIGNERS_BYTES:
        raise Unprocessable(
            "the list of allowed signers is too large",
            hint=f"use at most {MAX_SIGNERS_BYTES >> 10} KiB of keys",
        )
    if PGP_PUBLIC_KEY_RE.search(text):
        return text
    lines = [line.strip() for line in text.removeprefix("\ufeff").splitlines()]
    entries = [
        f"* {line}" if line.startswith(_SSH_KEY_PREFIXES) else line
        for line in lines
        if line and not line.startswith("#")
    ]
    if not entries or any(len(line.split()) < 3 for line in entries):
        raise Unprocessable(
            "invalid list of allowed signers",
            hint="use a file with one signer per line, such as "
            "ada@example.com ssh-ed25519 AAAA…, or the output of gpg --armor --export",
        )
    return "\n".join(entries) + "\n"
