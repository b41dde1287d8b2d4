"""Find the files of a commit that define its pipeline at GitLab."""

from __future__ import annotations

import stat
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatchcase

from dulwich.objects import ObjectID

from reconciler.git.reader.commit_tree_reader import read_tree
from reconciler.git.reader.repositories import ObjectLookup, expect_file

MAX_FILES = 150
"""GitLab's default limit for the included files of a pipeline."""


def list_pipeline_files(lookup: ObjectLookup, tree: ObjectID, root: str) -> tuple[str, ...]:
    """Return `PATH ID` for the file `root`, and for each file of the commit that it includes."""
    files: dict[str, ObjectID] = {}
    patterns = [root]
    while patterns and len(files) < MAX_FILES:
        for path, sha in _find_files(lookup, tree, patterns.pop().lstrip("/")):
            if path not in files and len(files) < MAX_FILES:
                files[path] = sha
                expect_file(lookup, sha, path)
                with suppress(KeyError):  # a server omits a file that is too large
                    patterns += _list_includes(lookup(sha).as_raw_string())
    return tuple(f"{path} {sha.decode()}" for path, sha in sorted(files.items()))


def _find_files(
    lookup: ObjectLookup, tree: ObjectID, pattern: str, directory: str = ""
) -> Iterator[tuple[str, ObjectID]]:
    start, wildcard, _ = pattern.partition("*")
    for entry in read_tree(lookup, tree).items():
        path = directory + entry.path.decode(errors="replace")
        if stat.S_ISDIR(entry.mode):
            if start.startswith(f"{path}/") or (wildcard and path.startswith(start)):
                yield from _find_files(lookup, entry.sha, pattern, f"{path}/")
        elif stat.S_ISREG(entry.mode) and fnmatchcase(path, pattern):
            yield path, entry.sha


def _list_includes(content: bytes) -> list[str]:
    """Return the local files that a definition includes, also for its child pipelines."""
    import yaml  # few clusters need it

    try:
        documents = list(yaml.load_all(content, yaml.BaseLoader))  # it builds only strings
    except yaml.YAMLError, RecursionError:
        return []
    owners = [document for document in documents if isinstance(document, dict)]
    jobs = [job for document in owners for job in document.values() if isinstance(job, dict)]
    owners += [job["trigger"] for job in jobs if isinstance(job.get("trigger"), dict)]
    paths = []
    for owner in owners:
        includes = owner.get("include")
        for include in includes if isinstance(includes, list) else [includes]:
            path = include.get("local") if isinstance(include, dict) else include
            if isinstance(path, str):
                paths.append(path.removeprefix("./"))
    return paths
