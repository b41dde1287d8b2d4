"""Give a reader process the same access to local and remote repositories.

A remote repository is read from its cache, and an object is fetched when it is first needed. The
first fetch brings only a commit's directories. Later ones also bring the small files that changed.
If a request fails, the next one asks less of the server; the last one is that of `git clone`.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from dulwich.objects import Commit, ObjectID, ShaFile
from dulwich.repo import Repo

from reconciler.git.reader.dulwich_clients import GitServerError
from reconciler.git.reader.object_cache import GitObjectCache
from reconciler.git.reader.pack_unpacker import unpack_into_cache
from reconciler.git.reader.reader_messages import GitReadLimits, GitTarget
from reconciler.git.reader.remote_fetch import (
    ContentUnavailableError,
    FetchTooLargeError,
    PackRequest,
    PackRequestFailedError,
    describe_git_error,
    download_pack,
    open_local_repo,
    peel_tag,
    resolve_commit_in_local_repo,
)

ObjectLookup = Callable[[ObjectID], ShaFile]
"""Returns an object, or raises KeyError."""

MAX_OFFERED_TIPS = 8
"""The server reads every directory of each commit that the client says it has."""
MAX_FILES_PER_FETCH = 10_000
"""Keeps a request below 1 MB, which is nginx's default limit."""
NEAR_COMMITS = 16
FAR_COMMITS = 256
"""How far below the branch's head to look for a commit that the server does not send by its id.
Gates usually need a near one, and bisect has at most 200."""
_WHOLE_HISTORY = 2**31 - 1
"""The depth of `git fetch --unshallow`."""
_SMALL_FILE_BYTES = GitReadLimits().file_bytes
_NO_FILES = b"blob:none"
_ONLY_COMMITS = b"tree:0"


class LocalRepository:
    """An `ObjectLookup` for a repository on this machine.

    No server has omitted an object for its size, so a missing one is damage, and not the commit's
    fault. It raises ContentUnavailableError instead of KeyError.
    """

    def __init__(self, repo: Repo, target: GitTarget) -> None:
        self._repo = repo
        self._target = target

    def __call__(self, sha: ObjectID) -> ShaFile:
        git_object = self.find(sha)
        if git_object is None:
            raise ContentUnavailableError(
                f"the repository is damaged: object {sha.decode()[:12]} is missing"
            )
        return git_object

    def check_parents_exist(self, parents: Iterable[ObjectID]) -> None:
        """Raise ContentUnavailableError if a parent is missing, unless this is a shallow clone."""
        if not self._repo.get_shallow():
            for sha in parents:
                self(sha)

    def find(self, sha: ObjectID) -> ShaFile | None:
        """Return an object, or None if it is missing, as at the end of a shallow clone."""
        with suppress(KeyError):
            return self._repo.object_store[sha]
        return None

    def open_commit(self, _listed_head: str = "") -> ObjectID | None:
        """Return the id of the target's commit, or None if it does not exist."""
        return resolve_commit_in_local_repo(self._repo, self._target)

    def fetch_history(
        self, _commits: Sequence[str], _depth: int, _since: str = "", *, is_exact: bool = False
    ) -> bool:
        """Return False, because there is no server to complete the history."""
        return False


class _FetchResult(NamedTuple):
    head: ObjectID | None
    commits: set[ObjectID]
    shallow: set[ObjectID]


class RemoteRepository:
    """An `ObjectLookup` for one commit of a repository on a server. Call `open_commit` first.

    `submodule` is the repository's path in its parent, for error messages.
    """

    def __init__(self, cache: GitObjectCache, target: GitTarget, submodule: str = "") -> None:
        self._cache = cache
        self._target = target
        self._submodule = submodule
        self._commit = ObjectID(target.commit.encode())
        self.expected_files: dict[ObjectID, str] = {}
        self.find = cache.find

    def __call__(self, sha: ObjectID) -> ShaFile:
        is_file = sha in self.expected_files
        attempts = self._fetch_files(sha) if is_file else self._fetch_directories()
        while (git_object := self.find(sha)) is None:
            if next(attempts, None) is None:
                raise KeyError(sha)
        if is_file and _SMALL_FILE_BYTES < git_object.raw_length() <= self._cache.limits.file_bytes:
            self._cache.record_file_size(git_object.raw_length())
        return git_object

    def open_commit(self, listed_head: str = "") -> ObjectID | None:
        """Return the id of the target's commit, or None if it does not exist.

        `listed_head` is the branch's head in the last poll. If it is stored, no request is made.
        """
        if not self._commit and ObjectID(listed_head.encode()) in self._list_tips():
            self._commit = ObjectID(listed_head.encode())
        self._commit = self._commit or next(self._fetch_directories()).head or ObjectID(b"")
        if not self._commit:
            return None
        try:
            sha = peel_tag(self, self._commit)
        except KeyError:
            return None
        if isinstance(commit := self(sha), Commit):
            with suppress(KeyError):  # reading the commit reports this
                self(commit.tree)
                self._cache.record_tip(self._target.location, sha)
        return self._commit

    def fetch_history(
        self, commits: Sequence[str], depth: int, since: str = "", *, is_exact: bool = False
    ) -> bool:
        """Fetch `depth` generations of commits, except the ancestors of `since`. Return True if
        that certainly left none out, which requires the larger download of `is_exact`.
        """
        wants = tuple(ObjectID(sha.encode()) for sha in commits)
        tips = () if since else tuple(self._list_tips()[:MAX_OFFERED_TIPS])
        request = PackRequest(wants, _ONLY_COMMITS, depth, tips, since, is_thin=not is_exact)
        try:
            result = next(self._fetch_commits(request, _ONLY_COMMITS))
        except FetchTooLargeError:  # the server ignored the filter and sent files too
            return False
        return (
            is_exact and not result.commits & result.shallow and all(map(self.find, result.commits))
        )

    def _fetch_directories(self) -> Iterator[_FetchResult]:
        """Fetch the commit in ways that assume less and less about the cache, one for each step."""
        wants = (self._commit,) if self._commit else ()
        # A file that comes with its commit is a delta, but one requested by id is complete.
        size = max(_SMALL_FILE_BYTES, 2 * self._cache.read_largest_file_size())
        request = PackRequest(wants, _filter_by_size(size), 1, self._list_other_tips())
        yield from self._fetch_commits(request, _NO_FILES)

    def _fetch_files(self, sha: ObjectID) -> Iterator[_FetchResult]:
        """Fetch a file and other expected ones by their ids. If the server does not allow that, the
        next steps fetch the commit with its files.
        """
        self(self._commit)  # if the cache was emptied, the files need their commit to be kept
        missing = (other for other in self.expected_files if other not in self._cache)
        wants = list(dict.fromkeys([sha, *missing]))[:MAX_FILES_PER_FETCH]
        subject = self.expected_files[sha]
        if len(wants) > 1:
            subject += " and the other files in use"
        failure = None
        try:
            yield self._fetch(PackRequest(wants), subject)
        except PackRequestFailedError as error:
            if not (isinstance(error.cause, GitServerError) and error.cause.rejects_any(wants)):
                failure = error
        filter_spec = _filter_by_size(self._cache.limits.file_bytes)
        request = PackRequest((self._commit,), filter_spec, 1, self._list_other_tips())
        try:
            yield from self._fetch_commits(request, filter_spec)
        except FetchTooLargeError:
            if failure:  # a retry of the smaller request may succeed
                raise self._explain_failure(failure) from None
            raise

    def _fetch_commits(self, request: PackRequest, plain_filter: bytes) -> Iterator[_FetchResult]:
        """Send `request` and then its fallbacks, and yield each result that has the wanted commits.

        End after such a result for a request that offered nothing, which uses `plain_filter`: an
        object that is still missing does not pass that filter. Raise an error if there is none.
        """
        failures: list[PackRequestFailedError] = []
        for attempt in _list_attempts(request, plain_filter):
            is_fallback = attempt.wants != request.wants
            try:
                result = self._fetch(attempt)
            except PackRequestFailedError as error:
                failures.append(error)
                continue
            except (FetchTooLargeError, ContentUnavailableError) as error:
                if attempt.filter_spec != plain_filter:  # a later request is smaller
                    continue
                if failures and isinstance(error, FetchTooLargeError):
                    hint = "; set uploadpack.allowAnySHA1InWant there" if is_fallback else ""
                    raise ContentUnavailableError(
                        f"{describe_git_error(failures[0], self._target)}, and without that "
                        f"request, {error}{hint}"
                    ) from error
                raise
            if not is_fallback or result.commits.issuperset(request.wants):
                yield result
                if not attempt.tips and not attempt.since:
                    return
        raise self._explain_failure(failures[0])

    def _list_tips(self) -> list[ObjectID]:
        return self._cache.list_tips(self._target.location)

    def _list_other_tips(self) -> tuple[ObjectID, ...]:
        return tuple(sha for sha in self._list_tips() if sha != self._commit)[:MAX_OFFERED_TIPS]

    def _fetch(self, request: PackRequest, subject: str = "the commit") -> _FetchResult:
        try:
            return self._download_and_store(request)
        except FetchTooLargeError as error:
            error.subject = f"submodule {self._submodule}" if self._submodule else subject
            raise
        except PackRequestFailedError, ContentUnavailableError, MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  # a server can make dulwich raise anything
            raise self._explain_failure(error)  # noqa: B904

    def _explain_failure(self, error: Exception) -> Exception:
        """Return an error that names this submodule, or the same error for a main repository."""
        if not self._submodule:
            return error
        explained = ContentUnavailableError(
            f"cannot fetch submodule {self._submodule}: {describe_git_error(error, self._target)}; "
            "add it to .dockerignore if the image does not need it"
        )
        explained.__cause__ = error
        return explained

    def _download_and_store(self, request: PackRequest) -> _FetchResult:
        cache = self._cache

        def write(data: bytes) -> int:
            if pack.tell() + len(data) > cache.limits.fetched_bytes:
                raise FetchTooLargeError(cache.limits.fetched_bytes)
            with cache.writing():
                cache.check_free_space(len(data))
                remaining = data
                while remaining:  # unbuffered, so that closing the file cannot fail
                    remaining = remaining[pack.write(remaining) :]
            return len(data)

        with cache.writing():
            pack = tempfile.TemporaryFile(dir=cache.directory, buffering=0)  # noqa: SIM115
        with pack:
            head, object_format, shallow = download_pack(self._target, request, write)
            if not pack.tell():
                return _FetchResult(None, set(), shallow)
            with cache.writing():
                skip_files = request.filter_spec == _ONLY_COMMITS
                commits = unpack_into_cache(pack, object_format, cache, skip_files=skip_files)
        return _FetchResult(head, commits, shallow)


GitRepository = LocalRepository | RemoteRepository


@contextmanager
def open_repository(target: GitTarget, cache: GitObjectCache) -> Iterator[GitRepository]:
    """Open a local or remote repository."""
    if target.location.kind == "local":
        with open_local_repo(target) as repo:
            yield LocalRepository(repo, target)
    else:
        yield RemoteRepository(cache, target)


def expect_file(lookup: ObjectLookup, sha: ObjectID, path: str) -> None:
    """Declare a file before it is read. A remote repository fetches declared files together."""
    if isinstance(lookup, RemoteRepository):
        lookup.expected_files.setdefault(sha, path)


def _list_attempts(request: PackRequest, plain_filter: bytes) -> list[PackRequest]:
    """Return a request for commits, followed by those to send if it fails.

    A server may reject the commits that the cache offers. Over protocol v0, which git speaks behind
    a default sshd, it may also reject the id of any commit that no ref points to.
    """
    plain = request._replace(filter_spec=plain_filter, tips=(), since="")
    if not request.tips and not request.since:
        request = plain
    attempts = [request, plain]
    if request.wants:
        tips = tuple(sha for sha in request.tips if sha not in request.wants)
        attempts += [
            request._replace(wants=(), tips=tips, depth=request.depth + NEAR_COMMITS),
            request._replace(wants=(), tips=tips, depth=request.depth + FAR_COMMITS),
            plain._replace(wants=(), depth=request.depth + FAR_COMMITS),
            plain._replace(wants=(), depth=_WHOLE_HISTORY, is_clone=True),
        ]
    return list(dict.fromkeys(attempts))


def _filter_by_size(max_bytes: int) -> bytes:
    return b"blob:limit=%d" % (max_bytes + 1)
