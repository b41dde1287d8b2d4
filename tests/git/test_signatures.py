"""Signed commits: only signatures that git itself considers good are accepted."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from reconciler.errors import Unprocessable
from reconciler.git.allowed_commit_signers import normalize_allowed_signers
from reconciler.git.reader.reader_messages import CommitManifests, CommitRejected
from reconciler.git.reader.repository_poller import RepositoryPoller
from tests.git.git_fixtures import (
    GIT_ENV,
    WEB_MANIFEST,
    GitWorkTree,
    git,
    poll_for_commit,
    poll_url,
)

pytestmark = pytest.mark.slow


def generate_ssh_key(directory: Path, name: str) -> str:
    subprocess.run(
        ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", directory / name],
        check=True,
    )
    return (directory / f"{name}.pub").read_text().strip()


def create_signed_commit(
    repository: GitWorkTree, signature_format: str, key: str, env: dict[str, str]
) -> str:
    """Create a commit that git signs with `key`, and return its id."""
    subprocess.run(
        [
            "git",
            "-c",
            f"gpg.format={signature_format}",
            "-c",
            f"user.signingkey={key}",
            "commit",
            "-q",
            "-S",
            "--allow-empty",
            "-m",
            "signed",
        ],
        cwd=repository.directory,
        env=GIT_ENV | env,
        check=True,
    )
    return repository.head()


PollWithSigners = Callable[[str], object]


@pytest.fixture
def poll_with_signers(poller: RepositoryPoller, repository: GitWorkTree) -> PollWithSigners:
    return lambda signers: poll_url(
        poller, repository.url, signers=normalize_allowed_signers(signers)
    )


async def test_ssh_signed_commit_requires_allowed_signer(
    repository: GitWorkTree, poll_with_signers: PollWithSigners, tmp_path: Path
) -> None:
    ada, ben = generate_ssh_key(tmp_path, "ada"), generate_ssh_key(tmp_path, "ben")
    repository.commit({"web.mill": WEB_MANIFEST})
    unsigned = await poll_with_signers(ada)
    assert isinstance(unsigned, CommitRejected)
    assert unsigned.reason.endswith("was rejected: it is not signed")

    create_signed_commit(repository, "ssh", str(tmp_path / "ada"), {})
    for signers in (
        ada,
        f"# the team\r\nada@example.com {ada}\r\nben@example.com {ben}\r\n",
        f'"Ada Lovelace" {ada}\n',
    ):
        assert isinstance(await poll_with_signers(signers), CommitManifests)
    wrong_signer = await poll_with_signers(f"ben@example.com {ben}")
    assert isinstance(wrong_signer, CommitRejected)
    assert "not signed by an allowed signer" in wrong_signer.reason


async def test_openpgp_signed_commit_requires_allowed_and_valid_key(
    repository: GitWorkTree, poll_with_signers: PollWithSigners, tmp_path: Path
) -> None:
    home = tmp_path / "gnupg"
    home.mkdir(mode=0o700)
    env = {"GNUPGHOME": str(home)}

    def gpg(*args: str) -> str:
        return subprocess.run(
            ["gpg", "--batch", "--yes", "--passphrase", "", *args],
            check=True,
            env=GIT_ENV | env,
            capture_output=True,
            text=True,
        ).stdout

    try:
        for name in ("ada", "ben"):
            gpg("--quick-generate-key", f"{name}@example.com", "ed25519", "sign", "never")
        repository.commit({"web.mill": WEB_MANIFEST})
        create_signed_commit(repository, "openpgp", "ada@example.com", env)
        ada, ben = (gpg("--armor", "--export", f"{name}@example.com") for name in ("ada", "ben"))
        assert isinstance(await poll_with_signers(ada), CommitManifests)
        assert isinstance(await poll_with_signers(ben + ada.replace("\n", "\r\n")), CommitManifests)
        assert isinstance(await poll_with_signers(ben), CommitRejected)

        # gpg writes a revocation certificate for each key, prefixed with a colon to prevent
        # accidental use. Signatures made before the revocation cannot be trusted either.
        revocation_file = next(
            path
            for path in (home / "openpgp-revocs.d").iterdir()
            if "ada@example.com" in path.read_text()
        )
        revocation = tmp_path / "revoked"
        revocation.write_text(revocation_file.read_text().replace("\n:-----", "\n-----"))
        gpg("--import", str(revocation))
        revoked = await poll_with_signers(ben + gpg("--armor", "--export", "ada@example.com"))
        assert isinstance(revoked, CommitRejected)
        assert revoked.reason.endswith("was rejected: it is signed with a key that was revoked")

        gpg_config = home / "gpg.conf"
        # "!" freezes the clock. Otherwise a slowly generated key is newer than its signature.
        gpg_config.write_text("faked-system-time 20240101T000000!\n")
        gpg("--quick-generate-key", "eve@example.com", "ed25519", "sign", "1d")
        create_signed_commit(repository, "openpgp", "eve@example.com", env)
        gpg_config.unlink()
        expired = await poll_with_signers(gpg("--armor", "--export", "eve@example.com"))
        assert isinstance(expired, CommitRejected)
        assert expired.reason.endswith("was rejected: it is signed with a key that has expired")
    finally:
        subprocess.run(["gpgconf", "--kill", "all"], env=GIT_ENV | env, check=False)


async def test_rewritten_branch_is_rejected_if_source_forbids_rewrites(
    repository: GitWorkTree, poller: RepositoryPoller
) -> None:
    first = repository.commit({"web.mill": WEB_MANIFEST})
    applied = repository.commit({"web.mill": "# two"})
    repository.commit({"web.mill": "# three"})
    await poll_for_commit(poller, repository.url, since=applied, linear=True)
    git(repository.directory, "reset", "-q", "--hard", first)
    repository.commit({"web.mill": "# rewritten"})
    result = await poll_url(poller, repository.url, since=applied, linear=True)
    assert isinstance(result, CommitRejected)
    assert f"does not descend from {applied[:7]}" in result.reason


@pytest.mark.parametrize("text", ["", "# nobody", "ada@example.com", "x" * 60_000])
def test_empty_malformed_or_oversized_signers_list_is_rejected(text: str) -> None:
    with pytest.raises(Unprocessable):
        normalize_allowed_signers(text)
