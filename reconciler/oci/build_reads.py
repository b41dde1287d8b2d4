"""Select and hash the part of a build context that one build reads. Pure.

BuildKit names the paths, so mill interprets no Dockerfile. Selecting too much costs a needless
build, but selecting too little leaves a stale image. So any doubt selects more.
"""

from __future__ import annotations

import fnmatch
import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import filterfalse

from reconciler.oci.build_context import (
    EMPTY_DIRECTORY_MARKER,
    HIDDEN_FILE_MARKER,
    SYMLINK_MODE,
    BuildContextEntry,
    compute_context_hash,
    is_outside_context,
    list_parent_directories,
)
from reconciler.oci.dockerignore import DockerignoreMatcher

WHOLE_CONTEXT = "."
MAX_FOLLOWED_LINKS = 40
"""The same as in Linux."""
_UNCERTAIN_PATTERN_RE = re.compile(r"(?:[\[\\!^]|\*\*|^\s|\s+$).*", re.S)
"""BuildKit's matchers differ on this syntax, and some of it can match a slash."""
_LATE_PARENT_RE = re.compile(r"/(?!\.\.?/)[^/]+/+(?:\./+)*\.\./")
"""In `/a/../`, the directory `a` may be a link, so the path cannot be normalized."""


def list_context_paths(files: Collection[str]) -> set[str]:
    """Return the files and directories inside a context that has these files and markers."""
    paths = set(filterfalse(is_outside_context, files))
    for marker in set(files) - paths:
        if marker.startswith(EMPTY_DIRECTORY_MARKER):
            paths.add(marker.removeprefix(EMPTY_DIRECTORY_MARKER))
        elif marker.startswith(HIDDEN_FILE_MARKER):
            paths.discard(marker.removeprefix(HIDDEN_FILE_MARKER))
    return paths | list_parent_directories(paths)


class ContextTree:
    """A build context, given as the git mode and id of each file and marker."""

    def __init__(self, files: Mapping[str, tuple[int, str]]) -> None:
        self._files = files
        self._links = {path for path, (mode, _) in files.items() if mode == SYMLINK_MODE}
        self._children = defaultdict[str, dict[str, str]](dict)
        for path in list_context_paths(files) - {""}:
            directory, _, name = path.rpartition("/")
            self._children[directory][name] = path

    def select(self, sources: Iterable[str], ignore_rules: str) -> set[str]:
        """Return the files and directories that steps with these source patterns may read.

        Links are selected but not followed: see `follow_links`.
        """
        ignored = DockerignoreMatcher(ignore_rules)
        paths = {path for source in sources for path in self._iter_matches(source, ignored)}
        visible = set(filterfalse(ignored, paths - {""}))
        return visible | list_parent_directories(visible)

    def follow_links(
        self, sources: Iterable[str], ignore_rules: str, read_link: Callable[[str], str]
    ) -> set[str]:
        """Return `sources` with the targets of all links that they reach.

        The result stays valid while the hash of the selected paths is unchanged, because the hash
        includes each link's target.
        """
        reached = set(sources)
        pending = set(reached)
        for _ in range(MAX_FOLLOWED_LINKS):
            if WHOLE_CONTEXT in reached:
                break
            if not pending or not self._links:
                return reached
            links = self._links & self.select(pending, ignore_rules)
            pending = {_resolve_link(link, read_link(link)) for link in links} - reached
            reached |= pending
        return {WHOLE_CONTEXT}

    def compute_hash(self, paths: Iterable[str]) -> str:
        """Hash these paths, with the mode and id of each one that is a file."""
        return compute_context_hash(
            [BuildContextEntry(path, *self._files.get(path, (0, ""))) for path in paths]
        )

    def _iter_matches(self, source: str, ignored: DockerignoreMatcher) -> Iterator[str]:
        matches = {""}
        is_literal = True
        for part in filter(None, posixpath.normpath(f"/{source}").split("/")):
            # A step fails if a directory that it names is missing.
            yield from matches if is_literal else matches & self._links
            pattern, is_uncertain = _UNCERTAIN_PATTERN_RE.subn("*", part.replace("?", "*"))
            is_literal = is_literal and "*" not in pattern
            if part == "**":
                matches = self._add_contents(matches, ignored)
                continue
            directories = (self._children.get(path, {}) for path in matches)
            matches = {
                names[name] for names in directories for name in fnmatch.filter(names, pattern)
            }
            if is_uncertain:
                break
        yield from self._add_contents(matches, ignored)

    def _add_contents(self, roots: set[str], ignored: DockerignoreMatcher) -> set[str]:
        paths = set(roots)
        pending = list(roots)
        while pending:
            path = pending.pop()
            if path in self._children and not (path and ignored.can_skip_directory(path)):
                children = set(self._children[path].values()) - paths
                paths |= children
                pending += children
        return paths


def _resolve_link(link: str, target: str) -> str:
    if _LATE_PARENT_RE.search(f"/{target}/"):
        return WHOLE_CONTEXT
    path = posixpath.normpath(posixpath.join("/", posixpath.dirname(link), target))
    return path.lstrip("/") or WHOLE_CONTEXT
