"""The steps that the loads of all databases share, and the rule for their accounts.

The image initializes the instance into which a dump is loaded. A dump with accounts replaces all
that this created, apart from the cases of `AccountExemption`.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass

from reconciler.executor.agent.backups.commands import (
    BackupCommandError,
    BackupCommandRunner,
    ChunkConsumer,
)
from reconciler.executor.agent.backups.dump_formats import FAMILIES, DumpFormat
from reconciler.executor.agent.backups.dump_origin import DumpOrigin
from reconciler.executor.agent.backups.dump_stream import DumpStream, wrap_in_gzip
from reconciler.executor.agent.backups.password_hashes import is_password_of
from reconciler.executor.rpc.messages import StartRequest
from reconciler.language import dump_scripts

SqlSession = Callable[[bytes], Awaitable[list[list[bytes]]]]
"""Runs statements, and returns their rows. The statements must encode each value in hex."""
_MISSING_ROLE_RE = re.compile(r'role ".*" does not exist')
_MISSING_ROLE_HINT = (
    "pg_dump saves no roles: deploy a `restore_command` that creates the role first, or that runs "
    'pg_restore with --no-owner and --no-acl; for complete backups, use dump = "postgres"'
)
_FOREIGN_PASSWORD_WARNING = (
    "arrived with the other environment's password: change it here, or drop the account"  # noqa: S105
)


class AccountExemption(enum.Enum):
    """The reasons for which an account differs from the backup, with their messages."""

    ENVIRONMENT = "keeps this environment's password, because its manifest or image creates it"
    HEALTH_CHECK = "has a new password, because the image's health check uses it"
    CHANGED_PASSWORD = "gets the manifest's password, which changed since the backup"  # noqa: S105
    LOGIN = "gets the manifest's password, because the login failed otherwise"


@dataclass(frozen=True)
class Account:
    """A database's account. `scope` is its host in MySQL, and its database in MongoDB."""

    user: bytes
    scope: bytes = b""

    def __str__(self) -> str:
        return b"@".join(filter(None, (self.user, self.scope))).decode(errors="replace")


@dataclass(repr=False)
class DatabaseLoad:
    """The load of a known database's dump into a running instance.

    `is_built_in`: the dump was made by `dump`. `command`: the manifest's restore command, if it
    applies to the dump. `login_output`: the output of the login test, or None if that failed.
    `kept_secrets`: the nonces of the secrets that are an account's password after the load.
    """

    commands: BackupCommandRunner
    instance: StartRequest
    dump: DumpStream
    dump_format: DumpFormat
    is_built_in: bool
    on_progress: Callable[[str], None]
    origin: DumpOrigin
    command: tuple[str, ...] = ()
    login_output: bytes | None = None
    kept_secrets: tuple[bytes, ...] = ()

    async def run(
        self, default: tuple[str, ...], chunks: AsyncIterator[bytes], lenient: tuple[str, ...]
    ) -> None:
        """Pipe the decompressed dump to the manifest's command, or else to `default`.

        Raises BackupCommandError, with a hint at `lenient`, which continues after errors.
        """
        command = self.command or default
        if self.command and self.is_built_in:
            family = FAMILIES[self.dump_format]
            command = dump_scripts.wrap_to_log_in(family, self.instance.port, command)
        elif self.command and self.dump.is_compressed:
            chunks = wrap_in_gzip(chunks)
        try:
            stderr = await pipe_to_command(
                self.commands, self.instance, command, chunks, self.on_progress
            )
        except BackupCommandError as error:
            raise BackupCommandError(error.what, hint=self._advise(error, lenient)) from error
        if stderr and self.command:
            self.on_progress(f"warning: the restore command reported: {stderr}")

    def _advise(self, error: BackupCommandError, lenient: tuple[str, ...]) -> str:
        if self.is_built_in:
            return (
                "to continue after failed statements, deploy this beside `dump`, and restore "
                f"again: restore_command = {json.dumps(lenient)}"
            )
        if _MISSING_ROLE_RE.search(error.what) and self.dump_format != "pg_dumpall":
            return _MISSING_ROLE_HINT
        return "deploy the `command` that made this backup, with a `restore_command` that loads it"

    @contextlib.asynccontextmanager
    async def open_sql_session(self) -> AsyncIterator[SqlSession]:
        """Log in as the administrator. The session outlives a change of that password."""
        client = dump_scripts.build_client_command(FAMILIES[self.dump_format], self.instance.port)
        async with self.commands.open_session(self.instance.alloc, client) as exchange:

            async def query(statements: bytes) -> list[list[bytes]]:
                output = await exchange(statements + b"\nselect 'end';\n", b"end\n")
                lines = output.decode().splitlines()
                return [list(map(bytes.fromhex, line.split("\t"))) for line in lines]

            yield query

    def is_named_by_command(self, database: bytes) -> bool:
        """Return True if the manifest's command may need a database to exist."""
        words = {*re.findall(r"[\w-]+", " ".join(self.command)), *self.command}
        values = (self.origin.values.get(name) for name in (*words, "PGDATABASE", "PGUSER"))
        return bool(words) and (database.decode(errors="replace") in words or database in values)

    async def find_exemptions(
        self, own: Mapping[Account, bytes], saved: Mapping[Account, bytes], login: Account | None
    ) -> dict[Account, AccountExemption]:
        """Return the accounts that keep the instance's password.

        `own` and `saved` have the password hashes of the instance and of the backup. `login` is the
        account for which mill needs the manifest's password.
        """
        if self.origin.is_other_environment:
            return dict.fromkeys(own, AccountExemption.ENVIRONMENT)
        exemptions = {}
        for account in own.keys() & saved.keys():
            candidates = set(self.origin.changed_values)
            if account == login:
                candidates.update(self.origin.values.values())
            password = await _find_password(account, own[account], candidates)
            if password and await _find_password(account, saved[account], [password]):
                continue
            if password in self.origin.changed_values:
                exemptions[account] = AccountExemption.CHANGED_PASSWORD
            elif account == login:
                exemptions[account] = AccountExemption.LOGIN
        return exemptions

    async def report_accounts(
        self,
        own: Mapping[Account, bytes],
        saved: Mapping[Account, bytes],
        exemptions: Mapping[Account, AccountExemption],
    ) -> None:
        """Name the accounts whose password a user may not expect, and set `kept_secrets`.

        The arguments are those of `find_exemptions`, and its result. For a dump without accounts,
        `saved` equals `own`.
        """
        for account in sorted(exemptions, key=str):
            if exemptions[account] != AccountExemption.HEALTH_CHECK:  # nobody else uses it
                self.on_progress(f"warning: account {account} {exemptions[account].value}")
        if self.origin.is_other_environment:
            for account in sorted(saved.keys() - own.keys(), key=str):
                if saved[account]:
                    self.on_progress(f"warning: account {account} {_FOREIGN_PASSWORD_WARNING}")
        hashes = {key: own[key] if key in exemptions else saved.get(key, b"") for key in own}
        self.kept_secrets = await asyncio.to_thread(_find_kept_secrets, self.origin.secrets, hashes)


async def pipe_to_command(
    commands: BackupCommandRunner,
    instance: StartRequest,
    command: tuple[str, ...],
    chunks: AsyncIterator[bytes],
    on_progress: Callable[[str], None],
) -> str:
    """Run a command that loads a dump, and return its standard error."""

    async def send(consume: ChunkConsumer) -> None:
        async for chunk in chunks:
            await consume(chunk)

    on_progress(f"loading the backup with {dump_scripts.describe_command(command)}")
    return await commands.run_with_input(instance.alloc, command, send)


async def _find_password(
    account: Account, stored: bytes, candidates: Iterable[bytes]
) -> bytes | None:
    matches = (value for value in candidates if is_password_of(value, account.user, stored))
    return await asyncio.to_thread(next, matches, None)


def _find_kept_secrets(
    secrets: Mapping[bytes, bytes], hashes: Mapping[Account, bytes]
) -> tuple[bytes, ...]:
    return tuple(
        nonce
        for nonce, value in sorted(secrets.items())
        if any(is_password_of(value, account.user, stored) for account, stored in hashes.items())
    )
