"""Decide which paths of a build context its ignore files exclude, as BuildKit does. Pure."""

from __future__ import annotations

import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from reconciler.errors import Unprocessable
from reconciler.oci.build_context import (
    EMPTY_DIRECTORY_MARKER,
    HIDDEN_FILE_MARKER,
    is_outside_context,
    list_parent_directories,
)

DOCKERIGNORE = ".dockerignore"
MAX_IGNORE_PATTERNS = 1_000
_WILDCARD_RE = re.compile(r"[*?\[\\]")
_GLOB_TOKEN_RE = re.compile(r"\*\*/?|\*|\?|\\.|\[\^?\]?[^]]*\]|.", re.S)
_ANY_DIRECTORIES = "(?:.*/)?"
_ANY_NAME = "[^/]*"
_COMMON_STARTS = (_ANY_DIRECTORIES + _ANY_NAME, _ANY_DIRECTORIES, _ANY_NAME)


class _Verdict(NamedTuple):
    """Whether a path is ignored, and the rules that match it or a parent directory, by index.

    BuildKit remembers only those rules that have changed the result so far: `effective`.
    """

    is_ignored: bool = False
    matched: frozenset[int] = frozenset()
    effective: frozenset[int] = frozenset()


class DockerignoreMatcher:
    """A path matcher for the rules of the ignore file `name`. Raises Unprocessable if it has too
    many.
    """

    def __init__(self, text: str, name: str = DOCKERIGNORE) -> None:
        lines = text.removeprefix("\ufeff").splitlines()
        rules = [line.strip() for line in lines if line.strip() and not line.startswith("#")]
        if len(rules) > MAX_IGNORE_PATTERNS:
            raise Unprocessable(
                f"{name} has {len(rules):,} rules; the limit is {MAX_IGNORE_PATTERNS:,}",
                hint="combine rules with wildcards, or exclude whole directories",
            )
        patterns = [_normalize_pattern(rule.removeprefix("!").strip()) for rule in rules]
        self._excludes = [not rule.startswith("!") for rule in rules]
        self._groups = _compile_in_groups(patterns)
        self._directories = {"": _Verdict()}
        self._exceptions = [
            pattern for pattern, rule in zip(patterns, rules, strict=True) if rule.startswith("!")
        ]
        self.explicitly_included = frozenset(
            pattern for pattern in self._exceptions if not _WILDCARD_RE.search(pattern)
        )
        """The paths that `!` rules without wildcards include again."""

    def __call__(self, path: str) -> bool:
        """Return True if `path` is ignored.

        A rule for a directory applies to everything inside it.
        """
        if not self._groups:
            return False
        directory = path.rpartition("/")[0]
        if directory not in self._directories:
            for parent in sorted(list_parent_directories([path]) - self._directories.keys()):
                self._directories[parent] = self._judge(parent)
        return self._judge(path).is_ignored

    def can_skip_directory(self, directory: str) -> bool:
        """Return True if everything inside `directory` is ignored."""
        return self(directory) and self.ignores_contents(directory)

    def ignores_contents(self, directory: str) -> bool:
        """Return True if everything inside `directory` is ignored. The directory need not be."""
        # Only a wildcard rule can match the impossible file name "\0\0".
        return (self(directory) or self(f"{directory}/\0\0")) and not any(
            _may_match_inside(pattern, directory) for pattern in self._exceptions
        )

    def _judge(self, path: str) -> _Verdict:
        """Return the verdict on a path. Its parent directory must have been judged first."""
        parent = self._directories[path.rpartition("/")[0]]
        own = [
            index
            for group, members in self._groups
            if group.fullmatch(path)
            for index, member in members
            if member.fullmatch(path)
        ]
        if not own:
            return parent
        effective = set(parent.effective)
        is_excluded = False
        for index in sorted(effective.union(own)):
            if self._excludes[index] != is_excluded:
                is_excluded = self._excludes[index]
                effective.add(index)
        # If the last matching rule is an exclusion that was not effective, BuildKit lists the file
        # but sends no content. Such a file is left out.
        matched = parent.matched.union(own)
        return _Verdict(is_excluded or self._excludes[max(matched)], matched, frozenset(effective))


def _compile_in_groups(
    patterns: Iterable[str],
) -> list[tuple[re.Pattern[str], list[tuple[int, re.Pattern[str]]]]]:
    """Return one expression for all patterns that start with the same wildcards, with the index and
    expression of each. Most paths match no rule, and then cost one call for each group.
    """
    endings_by_start = defaultdict[str, dict[int, str]](dict)
    for index, expression in enumerate(map(_translate_pattern, patterns)):
        start = next(filter(expression.startswith, _COMMON_STARTS), "")
        endings_by_start[start][index] = expression.removeprefix(start)
    return [
        (
            re.compile(f"{start}(?:{'|'.join(endings.values())})", re.S),
            [(index, re.compile(start + ending, re.S)) for index, ending in endings.items()],
        )
        for start, endings in endings_by_start.items()
    ]


def _may_match_inside(pattern: str, directory: str) -> bool:
    """Return False if a pattern certainly matches no path below `directory`."""
    literal = _WILDCARD_RE.split(pattern, 1)[0]
    # `**` and a character class can match a slash.
    is_deeper = "**" in pattern or "[" in pattern or pattern.count("/") > directory.count("/")
    return is_deeper and literal.startswith(f"{directory}/"[: len(literal)])


def dockerfile_ignore_path(dockerfile: str) -> str:
    """Return the path of a Dockerfile's own ignore file, which takes precedence over the context's
    `.dockerignore`.
    """
    return f"{dockerfile}{DOCKERIGNORE}"


class CombinedDockerignore:
    """A matcher for the paths that every Dockerfile of a build context ignores.

    `read_text` returns a file's text, or None if it is missing. The Dockerfiles are always sent. If
    their rules differ, so are the ignore files, which the builder then applies again.
    """

    def __init__(
        self, dockerfiles: Collection[str], read_text: Callable[[str], str | None]
    ) -> None:
        default_text = read_text(DOCKERIGNORE) or ""
        self._always_sent = set(dockerfiles)
        names_by_text = {}
        for name in map(dockerfile_ignore_path, dockerfiles):
            text = read_text(name)
            if text is None:
                names_by_text[default_text] = DOCKERIGNORE
            else:
                names_by_text[text] = name
                self._always_sent.add(name)
        if len(names_by_text) > 1 and default_text:
            self._always_sent.add(DOCKERIGNORE)
        self.outside_files = sorted(filter(is_outside_context, self._always_sent))
        """The Dockerfiles and their ignore files that are outside the context, but sent with it."""
        self._matchers = [
            DockerignoreMatcher(text, name)
            for text, name in (names_by_text or {default_text: DOCKERIGNORE}).items()
        ]
        self.explicitly_included = frozenset[str]().union(
            *(matcher.explicitly_included for matcher in self._matchers)
        )

    def __call__(self, path: str) -> bool:
        """Return True if every Dockerfile ignores `path`, and the builder does not need it."""
        return path not in self._always_sent and self._is_ignored_by_all(path)

    def can_skip_directory(self, directory: str) -> bool:
        """Return True if nothing inside `directory` is sent."""
        return all(matcher.can_skip_directory(directory) for matcher in self._matchers) and not any(
            path.startswith(f"{directory}/") for path in self._always_sent
        )

    def ignores_contents(self, directory: str) -> bool:
        return all(matcher.ignores_contents(directory) for matcher in self._matchers)

    def list_markers(self, files: Iterable[str], directories: Collection[str]) -> list[str]:
        """Return the markers of a context with these files and directories, none of them ignored.

        `files` include the manifests, so a directory of manifests is left out with them.
        """
        hidden = set[str]()
        if self(DOCKERIGNORE):  # otherwise the builder has the rules
            hidden = set(filter(self._is_ignored_by_all, self._always_sent))
            hidden.difference_update(self.outside_files)
        occupied = list_parent_directories({*files, *directories} - hidden)
        return sorted(
            [EMPTY_DIRECTORY_MARKER + path for path in directories if path not in occupied]
            + [HIDDEN_FILE_MARKER + path for path in hidden]
        )

    def _is_ignored_by_all(self, path: str) -> bool:
        return all(matcher(path) for matcher in self._matchers)


def _translate_pattern(pattern: str) -> str:
    """Translate a normalized pattern into a regular expression."""
    # BuildKit treats `**.md` as a suffix match, and `a**.md` as `a`, any directories, then `.md`.
    if re.match(r"\*\*[^/]", pattern) and not _WILDCARD_RE.search(pattern[2:]):
        return ".*" + re.escape(pattern[2:])
    *tokens, last = _GLOB_TOKEN_RE.findall(pattern) or [""]
    end = ".*" if last == "**" else _translate_glob_token(last)
    return "".join(map(_translate_glob_token, tokens)) + end


def _normalize_pattern(pattern: str) -> str:
    return posixpath.normpath(pattern).lstrip("/") if pattern else ""


def _translate_glob_token(token: str) -> str:
    match token:
        case "**/" | "**":
            return _ANY_DIRECTORIES
        case "*":
            return _ANY_NAME
        case "?":
            return "[^/]"
        case _ if token.startswith("\\") and len(token) > 1:
            return re.escape(token[1])
        case _ if token.startswith("[") and len(token) > 2:
            return _translate_character_class(token)
    return re.escape(token)


def _translate_character_class(token: str) -> str:
    """Translate a character class such as `[a-z]` into a regular expression. An invalid class
    matches literally.
    """
    inner = token[1:-1].replace("\\", "").replace("[", "\\[")
    try:
        re.compile(f"[{inner}]")
    except re.error:
        return re.escape(token)
    return f"[{inner}]"
