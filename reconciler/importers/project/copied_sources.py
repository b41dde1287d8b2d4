"""Find the paths that an existing Dockerfile copies, but that a build in the cluster would lack."""

from __future__ import annotations

import posixpath
import re
from fnmatch import fnmatchcase

from reconciler.importers.project.directory import ProjectDirectory, read_code


def find_missing_sources(directory: ProjectDirectory, dockerfile: str) -> list[str]:
    """Return the sources of COPY and ADD that do not exist, or that git ignores.

    Of a pattern such as `target/*.jar`, only the directory is checked.
    """
    paths = []
    for arguments in re.findall(
        r"(?mi)^[ \t]*(?:COPY|ADD)[ \t]+(?!.*(?:--from|<<))(.*)", dockerfile
    ):
        words = [word for word in re.findall(r'[^\s",]+', arguments) if not word.startswith("--")]
        for word in [word for word in words if word not in ("[", "]")][:-1]:
            path = posixpath.normpath(re.sub(r"[^/]*[*?\[$].*", "", word).lstrip("/"))
            paths += [] if path == "." or ":" in word else [path]
    return [
        path
        for path in dict.fromkeys(paths)
        if posixpath.basename(path) not in (directory.list_directory(posixpath.dirname(path)) or ())
        or is_ignored_by_git(directory, path)
    ]


def is_ignored_by_git(directory: ProjectDirectory, path: str) -> bool:
    """Apply the root's `.gitignore`. The last match wins."""
    parts = path.split("/")
    prefixes = ["/".join(parts[: count + 1]) for count in range(len(parts))]
    is_ignored = False
    for line in read_code(directory, ".gitignore").split():
        pattern = line.removeprefix("!").removeprefix("**/").rstrip("/")
        names = prefixes if "/" in pattern else parts
        if any(fnmatchcase(name, pattern.lstrip("/")) for name in names):
            is_ignored = not line.startswith("!")
    return is_ignored
