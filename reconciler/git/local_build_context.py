"""List and stream a local build context, excluding files that `.gitignore` and `.dockerignore`
match.
"""

from __future__ import annotations

import logging
import os
import posixpath
import stat
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path

from dulwich.errors import NotGitRepository
from dulwich.ignore import IgnoreFilter, IgnoreFilterManager, default_user_ignore_filter_path
from dulwich.repo import Repo

from reconciler.errors import Unprocessable
from reconciler.oci.build_context import (
    MAX_CONTEXT_BYTES,
    MAX_CONTEXT_FILES,
    MAX_LFS_POINTER_BYTES,
    SYMLINK_MODE,
    BuildContextEntry,
    ContextFileContent,
    compute_context_hash,
    is_manifest_path,
    is_outside_context,
    parse_lfs_pointer,
    read_context_entry,
    read_file_chunks,
)
from reconciler.oci.build_context_archive import omit_known_entries, pack_build_context
from reconciler.oci.dockerignore import DOCKERIGNORE, CombinedDockerignore, dockerfile_ignore_path
from reconciler.util.sizes import format_approximate_size
from reconciler.util.text import transcode_to_utf8

MAX_IGNORE_BYTES = 256 << 10
_MAX_LISTED_ENTRIES = 3
"""The number of largest entries that the error for an oversized context lists."""


class BuildContextListing:
    """The files of the build context in `directory`, with its Dockerfiles. No content is read."""

    def __init__(self, directory: Path, dockerfiles: Collection[str]) -> None:
        self._root = os.path.realpath(directory)
        self._dockerfiles = frozenset(dockerfiles)
        self._ignored = CombinedDockerignore(self._dockerfiles, self._read_ignore_file)
        self._gitignore, self._repo_prefix, self._tracked = _load_git_ignore_state(self._root)
        self._manifests = set[str]()
        self._directories = set[str]()
        """With `_manifests`, what `_iter_files` has seen besides the files that it yields."""

    def file_change_fingerprints(self) -> list[str]:
        """Return a fingerprint line for each file in the build context, which changes whenever the
        file does.
        """
        paths = sorted(path for path, _ in islice(self._iter_files(), MAX_CONTEXT_FILES + 1))
        stats = [os.lstat(os.path.join(self._root, path)) for path in paths]
        return [
            f"{path}\0{info.st_mode}\0{info.st_size}\0{info.st_mtime_ns}\0"
            for path, info in zip(paths, stats, strict=True)
        ]

    def would_include(self, path: Path, *, is_directory: bool) -> bool:
        """Return True if the context would include a tracked file, or any file in a directory."""
        name = os.path.relpath(path, self._root)
        if is_directory and Path(self._root).is_relative_to(path):
            return True
        if is_outside_context(name):
            return name in self._dockerfiles
        if is_directory:
            return not self._ignored.ignores_contents(name)
        return not self._ignored(name) and not is_manifest_path(name)

    def _read_ignore_file(self, name: str) -> str | None:
        try:
            with open(os.path.join(self._root, name), "rb") as file:
                data = file.read(MAX_IGNORE_BYTES + 1)
        except FileNotFoundError, NotADirectoryError:
            return None
        if len(data) > MAX_IGNORE_BYTES:
            raise Unprocessable(
                f"{name} is larger than {MAX_IGNORE_BYTES >> 10} KiB",
                hint="combine rules with wildcards, or exclude whole directories",
            )
        return transcode_to_utf8(data).decode(errors="replace")

    def _iter_files(self) -> Iterator[tuple[str, int]]:
        """Yield the path and size of each file in the build context."""
        for path in self._ignored.outside_files:
            yield path, os.lstat(os.path.join(self._root, path)).st_size
        pending = [""]
        while pending:
            directory = pending.pop()
            with os.scandir(os.path.join(self._root, directory)) as scanner:
                # In a submodule, `.git` is a file.
                entries = {
                    posixpath.join(directory, entry.name): entry
                    for entry in scanner
                    if entry.name != ".git"
                }
            if directory and self._has_directory(directory, entries):
                self._directories.add(directory)
            for path, entry in entries.items():
                entry_stat = entry.stat(follow_symlinks=False)
                if entry.is_dir(follow_symlinks=False):
                    if not self._can_skip_directory(path):
                        pending.append(path)
                elif (
                    (stat.S_ISREG(entry_stat.st_mode) or stat.S_ISLNK(entry_stat.st_mode))
                    and not self._ignored(path)
                    and (path in self._dockerfiles or not self._is_excluded_by_git(path))
                ):
                    if is_manifest_path(path):
                        self._manifests.add(path)
                    else:
                        yield path, entry_stat.st_size

    def _has_directory(self, directory: str, children: Mapping[str, os.DirEntry[str]]) -> bool:
        """Return True if the context has a directory even if none of its `children` is sent.

        In a repository, that is so if a commit of the work tree would have the directory.
        """
        if self._ignored(directory):
            return False
        if not children:
            return not self._tracked and not self._is_excluded_by_git(directory)
        return any(
            (not entry.is_dir(follow_symlinks=False) or self._ignored(path))
            and not self._is_excluded_by_git(path)
            for path, entry in children.items()
        )

    def _can_skip_directory(self, directory: str) -> bool:
        """Return True if no file in the directory can be part of the build context."""
        if any(listed_path.startswith(f"{directory}/") for listed_path in self._dockerfiles):
            return False
        return self._ignored.can_skip_directory(directory) or (
            self._gitignore.may_prune_directory(f"{self._repo_prefix}{directory}/")
            and directory not in self._tracked
            and not any(
                f"{listed_path}/".startswith(f"{directory}/")
                or directory.startswith(f"{listed_path}/")
                for listed_path in self._ignored.explicitly_included
            )
        )

    def _is_excluded_by_git(self, path: str) -> bool:
        """Return True if git ignores the file and no `.dockerignore` exception, such as `!dist`,
        includes it.
        """
        return (
            path not in self._tracked
            and self._is_git_ignored(path)
            and not any(
                f"{path}/".startswith(f"{listed_path}/") and self._is_git_ignored(listed_path)
                for listed_path in self._ignored.explicitly_included
            )
        )

    def _is_git_ignored(self, path: str) -> bool:
        slash = "/" if os.path.isdir(os.path.join(self._root, path)) else ""
        return bool(self._gitignore.is_ignored(f"{self._repo_prefix}{path}{slash}"))


class LocalBuildContext(BuildContextListing):
    """A build context with the hashes of its files. `on_file_read` is called with the size of each
    file that was read. Raises Unprocessable if the context is too large.
    """

    def __init__(
        self,
        directory: Path,
        dockerfiles: Collection[str],
        on_file_read: Callable[[int], None] = lambda _: None,
    ) -> None:
        super().__init__(directory, dockerfiles)
        self._display_path = str(directory)
        self._on_file_read = on_file_read
        self.entries = self._hash_files()
        paths = self._manifests.union(entry.path for entry in self.entries)
        self.markers = self._ignored.list_markers(paths, self._directories)
        self.content_hash = compute_context_hash(self.entries, self.markers)

    def find_untracked_paths(self) -> frozenset[str]:
        """Return the paths of the entries that git does not track. Outside a repository, git tracks
        none.
        """
        tracked_by_directory = {self._root: self._tracked}

        def is_tracked(path: str) -> bool:
            # A submodule has its own index, and a Dockerfile may be outside the context.
            file = Path(os.path.normpath(os.path.join(self._root, path)))
            for directory in file.parents:
                if str(directory) == self._root or (directory / ".git").exists():
                    if str(directory) not in tracked_by_directory:
                        _, _, tracked = _load_git_ignore_state(str(directory))
                        tracked_by_directory[str(directory)] = tracked
                    return str(file.relative_to(directory)) in tracked_by_directory[str(directory)]
            return False

        paths = {entry.path for entry in self.entries} - self._tracked
        return frozenset(path for path in paths if not is_tracked(path))

    def stream_chunks(self, known: bytes = b"") -> Iterator[bytes]:
        """Return the packed build context, without the files whose fingerprints are `known`."""
        entries, omitted = omit_known_entries(self.entries, known)
        return pack_build_context(entries, self._open_entry, self.markers, omitted)

    def _open_entry(self, entry: BuildContextEntry) -> ContextFileContent:
        path = os.path.join(self._root, entry.path)
        if entry.mode == SYMLINK_MODE:
            return ContextFileContent(0, iter([os.fsencode(os.readlink(path))]))
        size = os.path.getsize(path)
        if size <= MAX_LFS_POINTER_BYTES and parse_lfs_pointer(b"".join(read_file_chunks(path))):
            raise Unprocessable(
                f"{entry.path} is a Git LFS pointer whose content has not been downloaded",
                hint="run git lfs pull, or add the file to .dockerignore",
            )
        return ContextFileContent(size, read_file_chunks(path))

    def _hash_files(self) -> list[BuildContextEntry]:
        files = sorted(self._iter_files())
        total = sum(size for _, size in files)
        if total > MAX_CONTEXT_BYTES or len(files) > MAX_CONTEXT_FILES:
            raise self._too_large_error(files, total)
        entries = []
        for path, size in files:
            entries.append(read_context_entry(os.path.join(self._root, path), path))
            self._on_file_read(size)
        return entries

    def _too_large_error(self, files: list[tuple[str, int]], total: int) -> Unprocessable:
        sizes: dict[str, int] = {}
        for path, size in files:
            top = path.partition("/")[0]
            sizes[top] = sizes.get(top, 0) + size
        largest = sorted(sizes, key=lambda name: -sizes[name])[:_MAX_LISTED_ENTRIES]
        summary = ", ".join(f"{name} ({format_approximate_size(sizes[name])})" for name in largest)
        return Unprocessable(
            f"the build context {self._display_path} has {format_approximate_size(total)} in "
            f"{len(files):,} files; the "
            f"limit is {format_approximate_size(MAX_CONTEXT_BYTES)} in {MAX_CONTEXT_FILES:,} "
            f"files. Largest entries: {summary}",
            hint=f"add the files that the image does not need to {DOCKERIGNORE}",
        )


def check_context_inside_root(root: Path, context: Path, dockerfiles: Collection[str]) -> None:
    """Raise Unprocessable if a build would read outside `root`, by its paths or through a link."""
    top = Path(os.path.realpath(root))
    directory = Path(os.path.realpath(context))
    if not directory.is_relative_to(top):
        raise Unprocessable(
            f"the build context `{context}` is outside the repository", hint=f"move it into {top}"
        )
    for dockerfile in filter(is_outside_context, dockerfiles):
        for name in (dockerfile, dockerfile_ignore_path(dockerfile)):
            if not Path(os.path.realpath(directory / name)).is_relative_to(top):
                raise Unprocessable(
                    f"`{name}` is outside the repository", hint=f"move it into {top}"
                )
            if (directory / name).is_symlink():
                raise Unprocessable(
                    f"`{name}` is a symlink outside the build context",
                    hint="use the path of the file that it points to",
                )


def load_git_ignore_check(directory: Path) -> Callable[[Path], bool]:
    """Return a function that tells whether git ignores a path below `directory`."""
    rules, prefix, tracked = _load_git_ignore_state(os.path.realpath(directory))

    def is_ignored(path: Path) -> bool:
        name = path.relative_to(directory).as_posix()
        slash = "/" if os.path.isdir(path) else ""
        try:
            return name not in tracked and bool(rules.is_ignored(f"{prefix}{name}{slash}"))
        except OSError:  # git cannot read that directory either
            return True

    return is_ignored


def repository_root(directory: Path) -> Path | None:
    """Return the top of the git work tree that has `directory`, or None if there is none."""
    repository = _open_repository(os.path.realpath(directory))
    if repository is None:
        return None
    with repository[0] as repo:
        return Path(os.path.realpath(repo.path))


def _open_repository(directory: str) -> tuple[Repo, IgnoreFilterManager, str] | None:
    """Return the repository of a directory, its ignore rules, and the directory's prefix in it."""
    try:
        repo = Repo.discover(directory)
    except NotGitRepository:
        return None
    top = os.path.realpath(repo.path)
    if not repo.bare and f"{directory}/".startswith(f"{top}/"):
        prefix = "" if directory == top else f"{os.path.relpath(directory, top)}/"
        ignored = _load_ignore_rules(repo)
        # A repository of dot files in the home directory ignores the projects below it.
        if not prefix or not ignored.is_ignored(prefix):
            return repo, ignored, prefix
    repo.close()
    return None


def _load_ignore_rules(repo: Repo) -> IgnoreFilterManager:
    """Return git's ignore rules. dulwich's loader misses `info/exclude` in a second work tree."""
    config = repo.get_config_stack()
    filters = []
    for path in (f"{repo.commondir()}/info/exclude", default_user_ignore_filter_path(config)):
        with suppress(OSError):
            filters.append(IgnoreFilter.from_path(os.path.expanduser(path)))
    return IgnoreFilterManager(repo.path, filters, config.get_boolean("core", "ignorecase", False))


def _load_git_ignore_state(directory: str) -> tuple[IgnoreFilterManager, str, set[str]]:
    """Return git's ignore rules, the directory's prefix in its repository, and its tracked paths.

    Git ignores no tracked file, so a commit has such files whatever `.gitignore` says.
    """
    repository = _open_repository(directory)
    if repository is None:
        return IgnoreFilterManager(directory, [], ignorecase=False), "", set()
    repo, ignored, prefix = repository
    with repo:
        try:
            paths = [os.fsdecode(path) for path in repo.open_index()]
        except Exception as error:  # noqa: BLE001  dulwich's index errors have no common type
            logging.getLogger(__name__).debug(
                "cannot read the git index of %s: %s", directory, error
            )
            paths = []
    tracked: set[str] = set()
    for name in paths:
        path = name.removeprefix(prefix) if name.startswith(prefix) else ""
        while path and path not in tracked:
            tracked.add(path)
            path = path.rpartition("/")[0]
    return ignored, prefix, tracked
