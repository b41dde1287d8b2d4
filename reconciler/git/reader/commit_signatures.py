"""Verify commit signatures, with the same programs that `git verify-commit` uses."""

from __future__ import annotations

import base64
import binascii
import subprocess
import time

from dulwich.objects import Commit

from reconciler.git.allowed_commit_signers import PGP_PUBLIC_KEY_RE
from reconciler.git.reader.transport import create_memory_file

_VERIFY_TIMEOUT_S = 20


def find_signature_problem(commit: Commit, signers: str) -> str:
    """Return the reason why a commit is not validly signed by one of `signers`, or "" if it is."""
    signature = commit.gpgsig
    if not signature:
        return "it is not signed"
    payload = commit.raw_without_sig()
    if b"BEGIN SSH SIGNATURE" in signature:
        return _find_ssh_signature_problem(signature, payload, signers, commit.commit_time)
    return _find_openpgp_signature_problem(signature, payload, signers)


def _find_ssh_signature_problem(
    signature: bytes, payload: bytes, signers: str, commit_time_s: int
) -> str:
    if PGP_PUBLIC_KEY_RE.search(signers):
        return "it is signed with an ssh key, but the source allows only OpenPGP keys"
    time_option = f"verify-time={time.strftime('%Y%m%d%H%M%S', time.gmtime(commit_time_s))}Z"
    files = (
        "-s",
        create_memory_file(signature),
        "-f",
        create_memory_file(signers.encode()),
        "-O",
        time_option,
    )
    principals = _run_verifier(b"", "ssh-keygen", "-Y", "find-principals", *files)
    for principal in principals.stdout.decode(
        errors="replace"
    ).splitlines():  # names may have blanks
        verification = _run_verifier(
            payload, "ssh-keygen", "-Y", "verify", "-n", "git", "-I", principal, *files
        )
        if verification.returncode == 0:
            return ""
    return "it is not signed by an allowed signer"


def _find_openpgp_signature_problem(signature: bytes, payload: bytes, signers: str) -> str:
    keys = [_decode_armored_block(block) for block in PGP_PUBLIC_KEY_RE.findall(signers)]
    if not keys:
        return "it is signed with an OpenPGP key, but the source allows only ssh keys"
    verification = _run_verifier(
        payload,
        "gpgv",
        "--status-fd",
        "1",
        "--keyring",
        create_memory_file(b"".join(keys)),
        create_memory_file(signature),
        "-",
    )
    # gpgv also exits with 0 for revoked and expired keys, but git accepts only GOODSIG.
    for status, problem in ((b"REVKEYSIG", "was revoked"), (b"EXPKEYSIG", "has expired")):
        if b"[GNUPG:] %s " % status in verification.stdout:
            return f"it is signed with a key that {problem}"
    good = verification.returncode == 0 and b"[GNUPG:] GOODSIG " in verification.stdout
    return "" if good else "it is not signed by an allowed signer"


def _decode_armored_block(block: str) -> bytes:
    try:
        return base64.b64decode("".join(block.split()), validate=True)
    except binascii.Error:
        return b""


def _run_verifier(data: bytes, *argv: str) -> subprocess.CompletedProcess[bytes]:
    env = {"PATH": "/usr/bin:/bin", "HOME": "/nonexistent"}
    return subprocess.run(
        argv, input=data, capture_output=True, check=False, env=env, timeout=_VERIFY_TIMEOUT_S
    )
