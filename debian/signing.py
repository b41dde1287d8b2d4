"""Sign the files of a release with an OpenPGP key, through gpg."""

from __future__ import annotations

import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from reconciler.errors import MillError

TRIAL_USER_ID = "Local trial, not for publication <root@localhost>"


@dataclass(frozen=True)
class SigningKey:
    """A secret key in the keyring at `home`, or in the user's keyring if that is None."""

    fingerprint: str
    user_id: str
    home: Path | None = None

    def export_public_key(self) -> str:
        """Return the public key in ASCII armor."""
        return _run_gpg(
            self.home, "--armor", "--export-options", "export-minimal", "--export", self.fingerprint
        )

    def sign_detached(self, text: str) -> str:
        return self._sign(text, "--detach-sign")

    def sign_inline(self, text: str) -> str:
        return self._sign(text, "--clearsign")

    def _sign(self, text: str, mode: str) -> str:
        options = ("--armor", "--digest-algo", "SHA512", "--local-user", self.fingerprint)
        return _run_gpg(self.home, *options, mode, stdin=text)


def find_signing_key(name: str, home: Path | None = None) -> SigningKey:
    """Return the secret key with this fingerprint or user ID. Raises MillError unless exactly one
    key matches and can sign.
    """
    hint = "set KEY to a fingerprint from: gpg --list-secret-keys; GNUPGHOME selects the keyring"
    try:
        listing = _run_gpg(home, "--with-colons", "--list-secret-keys", "--", name)
    except MillError as error:
        raise MillError(f"cannot find the signing key {name}: {error.what}", hint=hint) from error
    records = [line.split(":") for line in listing.splitlines()]
    if (count := sum(record[0] == "sec" for record in records)) != 1:
        raise MillError(f"cannot choose the signing key: {count} keys match {name}", hint=hint)
    # The tenth field holds the value of both record types; see doc/DETAILS of GnuPG.
    fingerprint, user_id = (
        next(record[9] for record in records if record[0] == kind) for kind in ("fpr", "uid")
    )
    key = SigningKey(fingerprint, user_id.replace("\\x3a", ":"), home)
    key.sign_detached("")  # an expired or locked key must fail before the long build
    return key


@contextlib.contextmanager
def create_trial_key() -> Iterator[SigningKey]:
    """Yield a new key in a temporary keyring, which is deleted on exit."""
    with tempfile.TemporaryDirectory(prefix="mill-key-") as directory:
        home = Path(directory)
        try:
            algorithm = ("ed25519", "sign", "never")
            _run_gpg(home, "--passphrase", "", "--quick-generate-key", TRIAL_USER_ID, *algorithm)
            yield find_signing_key(TRIAL_USER_ID, home)
        finally:
            subprocess.run(["gpgconf", "--homedir", directory, "--kill", "gpg-agent"], check=False)


def _run_gpg(home: Path | None, *args: str, stdin: str = "") -> str:
    argv = ["gpg", "--batch", *(("--homedir", str(home)) if home else ()), *args]
    result = subprocess.run(argv, input=stdin, capture_output=True, text=True, check=False)
    if result.returncode:
        reason = result.stderr.strip().rpartition("\n")[2].removeprefix("gpg: ")
        raise MillError(
            f"gpg failed: {reason}",
            hint="check that the key has not expired; for a passphrase prompt, run: "
            "export GPG_TTY=$(tty)",
        )
    return result.stdout
