"""The bare git repositories on one node's disk, whose refs mirror the Raft log.

Objects arrive, from a push or another node, before the log entry that references them. Without that
entry they are unreachable, and git eventually prunes them.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import hashlib
import os
import shlex
import shutil
import signal
import tempfile
import time
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from pathlib import Path

import msgspec
import structlog

from reconciler.errors import MillError, NotFound, Unavailable, Unprocessable
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from reconciler.fsm.state_records import BRANCH_REF_PREFIX, HostedRepository, RefUpdate
from reconciler.util.disposable_processes import start_disposable_process
from reconciler.util.files import sync_directory
from reconciler.util.linux_syscalls import syncfs

log = structlog.get_logger()

PACK_CHUNK_BYTES = 256 << 10
MAX_PACK_BYTES = 2 << 30
"""The limit on the data from one push."""
MAX_PACK_FILES, REPACK_INTERVAL_S = 20, 86_400.0
"""Repack when there are more packs than this, because they slow git down, and once a day to drop
the objects of rejected pushes.
"""
UNREACHABLE_EXPIRY = "3.hours.ago"
"""Unreachable objects are kept this long, because their push may not have reached the log yet."""
MIN_REPOSITORY_AGE_S = 3_600.0
"""Younger repositories are never removed, because one restored from a backup exists before the log
lists it.
"""
DAMAGED_COPY_RETENTION_S = 7 * 86_400.0
"""How long a damaged copy is kept after its replacement, for an operator to examine."""
MAX_REF_FILE_NAME_BYTES = 250
"""git writes a ref through the file `NAME.lock`, and a file name has at most 255 bytes."""
REF_LOCK_TIMEOUT_S = 10.0
"""How long a ref update waits for an earlier git process to exit. That process needs only a few
disk syncs to finish.
"""
REF_LOCK_POLL_INTERVAL_S = 0.02
PROC_RECEIVE_SCRIPT = """\
#!/bin/sh
# Whoever started git receive-pack speaks for this hook, over the pipes that it left open.
cat "/dev/fd/$MILL_WORDS" >&2 &
exec 3<&0
cat <&3 >"/dev/fd/$MILL_ASKED" 2>/dev/null &
exec cat "/dev/fd/$MILL_ANSWERS"
"""


class RepositoryStore(msgspec.Struct):
    """The bare git repositories that one node stores below `base_dir`."""

    base_dir: Path
    disk_guard: DiskSpaceGuard
    _locks: dict[Path, asyncio.Lock] = msgspec.field(default_factory=dict)
    _applied_records: dict[Path, HostedRepository] = msgspec.field(default_factory=dict)
    _pushed_objects: dict[Path, frozenset[str]] = msgspec.field(default_factory=dict)
    _last_repack: dict[Path, float] = msgspec.field(default_factory=dict)

    def git_dir(self, repository: HostedRepository) -> Path:
        """Return a repository's directory, which differs from that of any earlier repository with
        the same name.
        """
        return self.base_dir / f"{repository.name}-{repository.created_index}.git"

    @property
    def hooks_dir(self) -> Path:
        """Return the directory to use as git's `core.hooksPath`."""
        return self.base_dir / "hooks"

    def lock(self, repository: HostedRepository) -> asyncio.Lock:
        """Return the lock that every change of a repository's refs or packs must hold."""
        return self._locks.setdefault(self.git_dir(repository), asyncio.Lock())

    @contextlib.asynccontextmanager
    async def open_locked(self, repository: HostedRepository) -> AsyncIterator[Path]:
        """Lock a repository for changes and yield its directory, creating the repository if
        necessary.
        """
        git_dir = self.git_dir(repository)
        async with self.lock(repository):
            # An interrupted `git init` can leave HEAD and lock files, but no place for objects.
            if not (git_dir / "objects").exists():
                await asyncio.to_thread(shutil.rmtree, git_dir, ignore_errors=True)
            if not (git_dir / "HEAD").exists() or not (git_dir / "objects/pack").exists():
                await asyncio.to_thread(self._create_directories, git_dir)
                await _init_repository(git_dir, repository)
                await asyncio.to_thread(syncfs, git_dir)
                self._applied_records.pop(git_dir, None)
            yield git_dir

    def is_up_to_date(self, repository: HostedRepository) -> bool:
        """Return True if the git repository exists on this node and its refs match those recorded
        in the cluster's state.
        """
        git_dir = self.git_dir(repository)
        applied = self._applied_records.get(git_dir)
        return applied is not None and applied.refs == repository.refs and git_dir.exists()

    async def mark_objects_received(
        self, repository: HostedRepository, objects: Iterable[str]
    ) -> None:
        """Note that git has accepted a push of `objects`, so they and their history are stored."""
        await self._sync_pack_names(repository)
        self._pushed_objects[self.git_dir(repository)] = frozenset(objects)

    async def _sync_pack_names(self, repository: HostedRepository) -> None:
        """Make new packs survive a power cut. git syncs only their content."""
        await asyncio.to_thread(sync_directory, self.git_dir(repository) / "objects" / "pack")

    def has_all_ref_targets(self, repository: HostedRepository) -> bool:
        """Return True if every object that the repository's refs point to is known to be stored on
        this node.

        This does not run git: an object counts if it was a ref target before, or was just pushed.
        """
        git_dir = self.git_dir(repository)
        applied = self._applied_records.get(git_dir)
        return applied is not None and {ref.at for ref in repository.refs} <= {
            *(ref.at for ref in applied.refs),
            *self._pushed_objects.get(git_dir, ()),
        }

    async def list_ref_targets(self, repository: HostedRepository) -> list[str]:
        """Return the object ids that the local refs point to."""
        return sorted(set((await self._read_refs(repository)).values()))

    async def sync_refs(self, repository: HostedRepository) -> None:
        """Set the local git repository's refs to those recorded in the cluster's state.

        All their objects must be stored already.
        """
        git_dir = self.git_dir(repository)
        applied = self._applied_records.pop(git_dir, None)
        async with _exclude_other_ref_writers(git_dir) as lock_fd:
            _remove_ref_locks(git_dir)  # not in a thread, which could outlast a cancellation
            current = (
                {ref.name: ref.at for ref in applied.refs}
                if applied
                else await self._read_refs(repository)
            )
            desired = {ref.name: ref.at for ref in repository.refs}
            try:
                await _write_refs(git_dir, lock_fd, current, desired)
            except GitCommandError:
                await self._replace_unstorable_refs(repository, desired)
                await _write_refs(git_dir, lock_fd, await self._read_refs(repository), desired)
        self._applied_records[git_dir] = repository

    async def _replace_unstorable_refs(
        self, repository: HostedRepository, refs: dict[str, str]
    ) -> None:
        """Replace each ref that git would refuse with one named `refs/invalid/OBJECT_ID`.

        Versions before 0.19.0 accepted such refs, and each one fails the update of all refs.
        A branch that points to a tag also stays under its own name, at the tag's commit, so that
        git still refuses a push from an outdated clone.
        """
        for name in await self.find_unstorable_refs(repository, refs):
            log.warning("git_ref_not_stored", repository=repository.name, ref=name)
            oid = refs.pop(name)
            refs[f"refs/invalid/{oid}"] = oid  # or git would prune what the log references
            output = await run_git(self.git_dir(repository), "rev-parse", f"{oid}^{{}}")
            peeled = {name: output.decode().strip()}
            if not await self.find_unstorable_refs(repository, peeled):
                refs.update(peeled)

    async def find_unstorable_refs(
        self, repository: HostedRepository, refs: Mapping[str, str]
    ) -> dict[str, Unprocessable]:
        """Return an error for each ref that git would refuse to write. `refs` maps valid ref names
        to object ids.

        `git receive-pack` leaves these checks to its proc-receive hook.
        """
        query = "".join(f"{oid}\n" for oid in refs.values()).encode()
        output = await run_git(
            self.git_dir(repository), "cat-file", "--batch-check=%(objecttype)", stdin=query
        )
        errors = {}
        for name, object_type in zip(refs, output.decode().splitlines(), strict=True):
            if len(name.rpartition("/")[2].encode()) > MAX_REF_FILE_NAME_BYTES:
                errors[name] = Unprocessable(
                    f"cannot push {name[:40]}…: its name exceeds {MAX_REF_FILE_NAME_BYTES} bytes",
                    hint="choose a shorter name",
                )
            elif name.startswith(BRANCH_REF_PREFIX) and object_type in ("tag", "tree", "blob"):
                refspec = shlex.quote(f"{refs[name][:12]}^{{}}:{name}")
                errors[name] = Unprocessable(
                    f"cannot push a {object_type} to a branch, which must point to a commit",
                    hint=f"for the tag's commit, push this instead: {refspec}"
                    if object_type == "tag"
                    else "push a commit instead",
                )
        return errors

    async def find_missing_objects(
        self, repository: HostedRepository, objects: Iterable[str]
    ) -> list[str]:
        """Return the members of `objects` that are not stored locally."""
        query = "".join(f"{oid}\n" for oid in objects).encode()
        if not query:
            return []
        output = await run_git(self.git_dir(repository), "cat-file", "--batch-check", stdin=query)
        return [
            line.split()[0].decode() for line in output.splitlines() if line.endswith(b" missing")
        ]

    async def export_pack(
        self, repository: HostedRepository, wants: Collection[str], haves: Collection[str]
    ) -> AsyncGenerator[bytes]:
        """Yield a pack of the objects that are reachable from `wants` but not from `haves`. Raises
        `NotFound` if `wants` are not stored.
        """
        git_dir = self.git_dir(repository)
        if not (git_dir / "HEAD").exists() or await self.find_missing_objects(repository, wants):
            raise NotFound(
                f"git repository {repository.name} is missing or incomplete on this node",
                hint="try again after the node has fetched it from another node",
            )
        unknown = set(await self.find_missing_objects(repository, haves))
        query = [*wants, *(f"^{oid}" for oid in haves if oid not in unknown)]
        async with spawn_git(
            git_dir,
            "pack-objects",
            "--revs",
            "--stdout",
            "--thin",
            "-q",
            "--delta-base-offset",
            stderr=asyncio.subprocess.PIPE,
        ) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            assert process.stderr is not None
            process.stdin.write("".join(f"{oid}\n" for oid in query).encode())
            process.stdin.close()
            while chunk := await process.stdout.read(PACK_CHUNK_BYTES):
                yield chunk
            if await process.wait():
                raise git_error_from_stderr(await process.stderr.read(), "pack-objects")

    async def import_pack(
        self,
        repository: HostedRepository,
        wants: Collection[str],
        chunks: AsyncGenerator[bytes],
    ) -> None:
        """Store a pack, and verify that everything reachable from `wants` is present.

        Raises `GitCommandError`, or `PushRejectedError` if the disk is full.
        """
        git_dir = self.git_dir(repository)
        await self.disk_guard.ensure_space()
        async with (
            spawn_git(
                git_dir,
                "index-pack",
                "--stdin",
                "--fix-thin",
                stderr=asyncio.subprocess.PIPE,
            ) as process,
            aclosing(chunks),
        ):
            assert process.stdin is not None
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                async for chunk in chunks:
                    process.stdin.write(chunk)
                    await process.stdin.drain()
            process.stdin.close()
            stdout, stderr = await process.communicate()
            if process.returncode:
                raise git_error_from_stderr(stderr, "index-pack")
        try:
            await run_git(
                git_dir,
                "rev-list",
                "--objects",
                "--quiet",
                "--stdin",
                "--not",
                "--all",
                stdin="".join(f"{oid}\n" for oid in wants).encode(),
            )
        except GitCommandError as error:
            # Delete the pack, or next time its tips would make the history look complete.
            for part in (git_dir / "objects" / "pack").glob(f"*{stdout.split()[-1].decode()}*"):
                part.unlink()
            error.what = f"incomplete transfer of repository {repository.name}: {error.what}"
            raise
        await self._sync_pack_names(repository)

    async def verify_pack(self, repository: HostedRepository, pack: AsyncGenerator[bytes]) -> None:
        """Import a pack of all the repository's refs into a temporary repository, as a restore
        would. Raises the errors of `import_pack`.
        """
        # After a crash, `collect_garbage` finds the directory by its suffix.
        scratch = RepositoryStore(
            Path(tempfile.mkdtemp(".new", dir=self.base_dir)), self.disk_guard
        )
        try:
            scratch.git_dir(repository).mkdir()
            await _init_repository(scratch.git_dir(repository), repository)
            tips = [ref.at for ref in repository.refs]
            await scratch.import_pack(repository, tips, pack)
        finally:
            await asyncio.to_thread(shutil.rmtree, scratch.base_dir, ignore_errors=True)

    def has_truncated_pack(self, repository: HostedRepository) -> bool:
        """Return True if a pack does not end with the checksum that its index records.

        This reads only a few bytes of each file (gitformat-pack(5)), so every request can check it.
        """
        size = hashlib.new(repository.object_format, usedforsecurity=False).digest_size
        for pack in self.git_dir(repository).glob("objects/pack/*.pack"):
            with contextlib.suppress(FileNotFoundError):  # git is adding or removing the pack
                recorded = _read_tail(pack.with_suffix(".idx"), 2 * size)[:size]
                if recorded != _read_tail(pack, size):
                    return True
        return False

    async def find_damage(self, repository: HostedRepository) -> str:
        """Read the whole local copy, and return what is wrong with it, or "". Hold its lock.

        `git fsck` would also object to unusual commits, which a push may contain.
        """
        git_dir = self.git_dir(repository)
        if not git_dir.exists():
            return ""
        indexes = (pack.with_suffix(".idx") for pack in git_dir.glob("objects/pack/*.pack"))
        try:
            for index in filter(Path.exists, indexes):
                await run_git(git_dir, "verify-pack", str(index.relative_to(git_dir)))
            await run_git(git_dir, "rev-list", "--objects", "--verify-objects", "--quiet", "--all")
            targets = await self.list_ref_targets(repository)
        except GitCommandError as error:
            return error.what
        applied = self._applied_records.get(git_dir)
        is_complete = applied is None or {ref.at for ref in applied.refs} <= {*targets}
        return "" if is_complete else "a branch or tag is missing"

    @contextlib.asynccontextmanager
    async def replace_copy(self, repository: HostedRepository) -> AsyncIterator[RepositoryStore]:
        """Yield a store in which to put a repository's objects. If the block succeeds, move the
        local copy aside, and use the new one. Hold the lock of the local copy.
        """
        git_dir = self.git_dir(repository)
        damaged_dir = git_dir.with_suffix(".damaged")
        staging = RepositoryStore(git_dir.with_suffix(".new"), self.disk_guard)
        await asyncio.to_thread(shutil.rmtree, staging.base_dir, ignore_errors=True)
        try:
            async with staging.open_locked(repository) as new_dir:
                yield staging
                await staging.sync_refs(repository)
            await asyncio.to_thread(shutil.rmtree, damaged_dir, ignore_errors=True)
            # After a crash between these renames, the node has no copy, and fetches one as usual.
            git_dir.rename(damaged_dir)
            new_dir.rename(git_dir)
            self._applied_records[git_dir] = repository
            self._pushed_objects.pop(git_dir, None)
            damaged_dir.touch()
            await asyncio.to_thread(sync_directory, self.base_dir)
        finally:
            await asyncio.to_thread(shutil.rmtree, staging.base_dir, ignore_errors=True)

    async def collect_garbage(self, repositories: Iterable[HostedRepository]) -> None:
        """Delete the local repositories that are not in `repositories`, and repack the others when
        due.
        """
        for leftover in (*self.base_dir.glob("*.damaged"), *self.base_dir.glob("*.new")):
            if time.time() - leftover.stat().st_mtime > DAMAGED_COPY_RETENTION_S:
                await asyncio.to_thread(shutil.rmtree, leftover, ignore_errors=True)
        by_dir = {self.git_dir(repository): repository for repository in repositories}
        for git_dir in await asyncio.to_thread(lambda: sorted(self.base_dir.glob("*.git"))):
            if git_dir not in by_dir:
                if time.time() - git_dir.stat().st_mtime < MIN_REPOSITORY_AGE_S:
                    continue
                await asyncio.to_thread(shutil.rmtree, git_dir, ignore_errors=True)
                self._applied_records.pop(git_dir, None)
                self._pushed_objects.pop(git_dir, None)
            elif (
                time.time() - self._last_repack.setdefault(git_dir, time.time()) > REPACK_INTERVAL_S
                or len(list((git_dir / "objects" / "pack").glob("*.pack"))) > MAX_PACK_FILES
            ):
                async with self.open_locked(by_dir[git_dir]):
                    await run_git(
                        git_dir, "repack", "-Adlq", f"--unpack-unreachable={UNREACHABLE_EXPIRY}"
                    )
                    await run_git(git_dir, "prune", f"--expire={UNREACHABLE_EXPIRY}")
                self._last_repack[git_dir] = time.time()

    async def _read_refs(self, repository: HostedRepository) -> dict[str, str]:
        stdout = await run_git(
            self.git_dir(repository), "for-each-ref", "--format=%(refname) %(objectname)"
        )
        return dict(line.split(" ") for line in stdout.decode().splitlines())

    def _create_directories(self, git_dir: Path) -> None:
        self.disk_guard.check_space_available()
        self.hooks_dir.mkdir(parents=True, exist_ok=True)
        hook = self.hooks_dir / "proc-receive"
        if not hook.exists() or hook.read_text() != PROC_RECEIVE_SCRIPT:
            hook.write_text(PROC_RECEIVE_SCRIPT)
            hook.chmod(0o755)
        git_dir.mkdir(exist_ok=True)


async def _init_repository(git_dir: Path, repository: HostedRepository) -> None:
    await run_git(
        git_dir,
        "init",
        "-q",
        "--bare",
        f"--initial-branch={repository.head}",
        f"--object-format={repository.object_format}",
    )


async def split_into_chunks(pack: bytes) -> AsyncGenerator[bytes]:
    """Yield a pack in the form that `RepositoryStore.import_pack` takes."""
    for offset in range(0, len(pack), PACK_CHUNK_BYTES):
        yield pack[offset : offset + PACK_CHUNK_BYTES]


def _read_tail(path: Path, size: int) -> bytes:
    with path.open("rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - size))
        return file.read()


@contextlib.asynccontextmanager
async def _exclude_other_ref_writers(git_dir: Path) -> AsyncIterator[int]:
    """Wait until no git process is changing a repository's refs, and yield a locked file
    descriptor, which the next such process must inherit.

    git can outlive a cancelled task or the agent. The kernel releases this lock when git exits, so
    any ref lock file that exists then is stale. Raises `Unavailable` after REF_LOCK_TIMEOUT_S.
    """
    lock_fd = os.open(git_dir, os.O_RDONLY)
    deadline = time.monotonic() + REF_LOCK_TIMEOUT_S
    try:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            if time.monotonic() > deadline:
                raise Unavailable(
                    f"cannot update the refs in {git_dir}: an earlier git process is still running",
                    hint="try again; if the error remains, check the node's disk",
                )
            await asyncio.sleep(REF_LOCK_POLL_INTERVAL_S)
        yield lock_fd
    finally:
        os.close(lock_fd)


async def _write_refs(
    git_dir: Path, lock_fd: int, current: Mapping[str, str], desired: Mapping[str, str]
) -> None:
    deletions = [f"delete {name}\n" for name in current.keys() - desired.keys()]
    updates = [
        f"update {name} {oid}\n" for name, oid in desired.items() if current.get(name) != oid
    ]
    for commands in (deletions, updates):  # branch `a` must be deleted before `a/b` can exist
        if commands:
            stdin = "".join(sorted(commands)).encode()
            await run_git(git_dir, "update-ref", "--stdin", stdin=stdin, fds=[lock_fd])


def _remove_ref_locks(git_dir: Path) -> None:
    """Remove the lock files of an interrupted ref update, which would block every later update.

    git leaves them after SIGKILL or a power cut, and sometimes after SIGTERM. No ref's name can end
    in `.lock` (git-check-ref-format(1)).
    """
    for lock_file in [*git_dir.glob("*.lock"), *git_dir.glob("refs/**/*.lock")]:
        lock_file.unlink()


# Running the system's git in a clean environment. The process ends with its caller.


TERMINATE_TIMEOUT_S = 5.0
"""How long git gets after SIGTERM to remove its temporary files."""
MAX_ERROR_CHARS = 300
_GIT_ENV = {
    "PATH": os.environ.get("PATH", "/usr/bin:/bin"),
    "LC_ALL": "C.UTF-8",
    "HOME": "/nonexistent",
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_TERMINAL_PROMPT": "0",
    "GIT_DEFAULT_REF_FORMAT": "files",  # the same on every node, regardless of git's default
}
_GIT_CONFIG = (
    "core.bigFileThreshold=16m",  # stream larger files instead of holding them in memory
    "pack.threads=1",
    "pack.windowMemory=64m",
    "gc.auto=0",
    "core.fsync=all",  # by default, a power cut can leave a ref empty
)


class GitCommandError(MillError):
    """git exited with an error. The message contains the last line of its stderr."""

    problem_type = "git-failed"
    is_damage = False
    """git has rejected the data. It was not killed, and the system has refused it nothing."""


@contextlib.asynccontextmanager
async def spawn_git(
    git_dir: Path,
    *args: str,
    env: Mapping[str, str] | None = None,
    settings: Sequence[str] = (),
    fds: Sequence[int] = (),
    stderr: int | None = None,
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run git in a repository, with pipes for stdin and stdout, and terminate it when the block
    exits. stderr is discarded by default.
    """
    config_args = [arg for setting in (*_GIT_CONFIG, *settings) for arg in ("-c", setting)]
    try:
        process = await start_disposable_process(
            "git",
            f"--git-dir={git_dir}",
            *config_args,
            *args,
            cwd=git_dir,
            env={**_GIT_ENV, **(env or {})},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL if stderr is None else stderr,
            pass_fds=fds,
            start_new_session=True,
        )
    except FileNotFoundError as error:
        if str(error.filename) == str(git_dir):
            raise NotFound(
                f"git repository not found at {git_dir}",
                hint="check that the node's data disk is mounted",
            ) from error
        raise Unavailable("git is not installed on this node", hint="apt install git") from error
    try:
        yield process
    finally:
        await asyncio.shield(_terminate(process))


async def run_git(
    git_dir: Path, *args: str, stdin: bytes = b"", check: bool = True, fds: Sequence[int] = ()
) -> bytes:
    """Run git and return its stdout. Raises `GitCommandError` on a non-zero exit code, unless
    `check` is False.
    """
    async with spawn_git(git_dir, *args, fds=fds, stderr=asyncio.subprocess.PIPE) as process:
        stdout, stderr = await process.communicate(stdin)
        if process.returncode and check:
            raise git_error_from_stderr(stderr, args[0])
        return stdout


def git_error_from_stderr(stderr: bytes, subcommand: str) -> GitCommandError:
    """Return the error for a failed git command, based on the last line of its stderr."""
    lines = stderr.decode(errors="replace").strip().splitlines()
    last = lines[-1].removeprefix("fatal: ") if lines else "terminated without an error message"
    error = GitCommandError(f"git {subcommand}: {last[:MAX_ERROR_CHARS]}")
    has_reported_failure = bool(lines) and lines[-1].startswith(("fatal: ", "error: "))
    error.is_damage = has_reported_failure and not any(map(_names_system_error, lines))
    return error


def _names_system_error(line: str) -> bool:
    """Return True if a line of git's stderr reports a failed system call or allocation.

    git exits with 128 for these as for bad data, but appends the text of `errno`.
    """
    texts = ("out of memory", "out of diskspace", *map(os.strerror, errno.errorcode))
    return any(text.lower() in line.lower() for text in texts)


async def _terminate(process: asyncio.subprocess.Process) -> None:
    assert process.stdin is not None
    process.stdin.close()
    for signum in (signal.SIGTERM, signal.SIGKILL):
        if process.returncode is not None:
            break
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signum)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TERMINATE_TIMEOUT_S):
                await process.wait()
    with contextlib.suppress(OSError, TimeoutError):  # unread input does not matter
        async with asyncio.timeout(TERMINATE_TIMEOUT_S):
            await process.stdin.wait_closed()


# Receiving a push with `git receive-pack`, and deciding whether its refs may be updated.
#
# git delegates that decision to the proc-receive hook (githooks(5)). Our hook relays three pipes to
# the process that started git: requests, responses, and messages that the pushing user sees
# immediately.


FLUSH_PACKET = b"0000"
RECEIVE_PACK_CONFIG = (
    "receive.procReceiveRefs=refs",
    "receive.advertisePushOptions=true",
    # Keep every push as a pack, like transfers from other nodes.
    "receive.unpackLimit=1",
    "receive.autogc=false",
    f"receive.maxInputSize={MAX_PACK_BYTES}",
)
_NULL_OID_DIGIT = "0"
MAX_LINE_BYTES = 64 << 10


class ProcReceiveHook:
    """Communicates with git's proc-receive hook during a push, to read its ref updates and accept
    or reject them.
    """

    def __init__(
        self,
        requests: asyncio.StreamReader,
        responses: asyncio.WriteTransport,
        messages: asyncio.WriteTransport,
    ) -> None:
        self._requests = requests
        self._responses = responses
        self._messages = messages

    async def read_push(self) -> tuple[tuple[RefUpdate, ...], tuple[str, ...]] | None:
        """Return the push's ref updates and push options, or None if git exited first because the
        push was empty or incomplete.
        """
        capabilities = await self._read_packets()
        if not capabilities:
            return None
        with_options = "push-options" in capabilities[0]
        self._responses.write(
            _encode_packet("version=1\0" + ("push-options" if with_options else "")) + FLUSH_PACKET
        )
        moves = []
        for line in await self._read_packets():
            old, new, ref = line.split(" ", 2)
            moves.append(
                RefUpdate(
                    ref, old.strip(_NULL_OID_DIGIT) and old, new.strip(_NULL_OID_DIGIT) and new
                )
            )
        return tuple(moves), tuple(await self._read_packets() if with_options else ())

    def send_message(self, *lines: str) -> None:
        """Send lines to the pushing user. git shows them with the prefix `remote:`."""
        self._messages.write("".join(f"{line}\n" for line in lines).encode())

    def report_status(self, moves: Sequence[RefUpdate], rejections: Mapping[str, str]) -> None:
        """Report every ref update as successful, except those in `rejections`, which maps a ref to
        a one-line reason.
        """
        for move in moves:
            reason = rejections.get(move.ref, "")
            self._responses.write(
                _encode_packet(f"ng {move.ref} {reason}" if reason else f"ok {move.ref}")
            )
        self._responses.write(FLUSH_PACKET)

    def close(self) -> None:
        """Close the pipes, which ends the hook."""
        self._messages.close()
        self._responses.close()

    async def _read_packets(self) -> list[str]:
        """Read pkt-lines up to the next flush packet (gitprotocol-common(5)), or until
        git exits.
        """
        lines: list[str] = []
        with contextlib.suppress(asyncio.IncompleteReadError):
            while size := int(await self._requests.readexactly(4), 16):
                lines.append(
                    (await self._requests.readexactly(size - 4))
                    .decode(errors="surrogateescape")
                    .removesuffix("\n")
                )
        return lines


@contextlib.asynccontextmanager
async def spawn_receive_pack(
    git_dir: Path, hooks_dir: Path, env: Mapping[str, str]
) -> AsyncIterator[tuple[asyncio.subprocess.Process, ProcReceiveHook]]:
    """Run `git receive-pack` for one push, and yield the process and its hook."""
    loop = asyncio.get_running_loop()
    async with contextlib.AsyncExitStack() as stack:
        (
            (request_read, request_write),
            (response_read, response_write),
            (message_read, message_write),
        ) = os.pipe(), os.pipe(), os.pipe()
        child_fds = (request_write, response_read, message_read)
        reader = asyncio.StreamReader(MAX_LINE_BYTES)
        read_transport, _ = await loop.connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(request_read, "rb", 0)
        )
        stack.callback(read_transport.close)
        writers = []
        for fd in (response_write, message_write):
            writer, _ = await loop.connect_write_pipe(asyncio.BaseProtocol, os.fdopen(fd, "wb", 0))
            stack.callback(writer.close)
            writers.append(writer)
        try:
            process = await stack.enter_async_context(
                spawn_git(
                    git_dir,
                    "receive-pack",
                    "--stateless-rpc",
                    str(git_dir),
                    fds=child_fds,
                    settings=(f"core.hooksPath={hooks_dir}", *RECEIVE_PACK_CONFIG),
                    env={
                        **env,
                        "MILL_ASKED": str(request_write),
                        "MILL_ANSWERS": str(response_read),
                        "MILL_WORDS": str(message_read),
                    },
                )
            )
        finally:
            for fd in child_fds:
                os.close(fd)
        yield process, ProcReceiveHook(reader, *writers)


def _encode_packet(line: str) -> bytes:
    data = line.encode(errors="surrogateescape") + b"\n"
    return b"%04x" % (len(data) + 4) + data
