"""Run the cheap tests and those nearest to the changed files, in about two minutes: `make quick`.

`python -m tests.runner.quick [--base COMMIT] [--list] [PYTEST OPTIONS]`

The selection reads only names and text, so it needs no earlier run, and collects no other file. The
cheap tests, changed tests and the nearest test file of each changed file always run. The next
nearest files use the remaining time, and the result lists the tests that it did not suffice for.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path, PurePath
from typing import NamedTuple

from tests.runner import parallel
from tests.runner.time_limit_plugin import DEADLINE_ENV, OPTIONAL_FILES_ENV

CHEAP_TESTS = (
    # The pure core.
    "fsm",
    "plan",
    "util",
    # Rules that a change to any package can break.
    "docs/test_events.py",
    "docs/test_length.py",
    "docs/test_links.py",
    "docs/test_wording.py",
    "node/test_layers.py",
    "node/test_log_messages.py",
    "upgrade/test_messages.py",
    "upgrade/test_shapes.py",
)
PROPERTY_TESTS = ("fsm/test_invariants.py", "plan/test_placement.py")
"""These cost as much as all other tests of their directories, so they run only if they are near."""
CLUSTER_TESTS = ("end_to_end", "machines", "vm")
"""These directories need root."""
MAX_OPTIONAL_FILES = 24
"""More files would be collected, but would rarely get time to run."""
TIME_LIMIT_S = 80.0
"""No optional test starts after this time."""
MAX_LANES = 4
"""Each lane imports most of mill again."""


class Selection(NamedTuple):
    """The test files that always run, and those that run while there is time, nearest first."""

    required: list[str]
    optional: list[str]


def _run_git(root: Path, *arguments: str) -> str | None:
    """Return the output of a git command, or None if it fails."""
    result = subprocess.run(
        ["git", *arguments], cwd=root, capture_output=True, text=True, check=False
    )
    return result.stdout if result.returncode == 0 else None


def _list_differences(root: Path, commit: str) -> list[str]:
    tracked = _run_git(root, "diff", "-z", "--name-only", "--no-renames", commit, "--") or ""
    untracked = _run_git(root, "ls-files", "-z", "--others", "--exclude-standard") or ""
    return sorted(filter(None, (tracked + untracked).split("\0")))


def list_changed_files(root: Path, base: str = "") -> list[str]:
    """Return the files that have changed since the work left `base`, committed or not.

    The default is the upstream branch, or else `main`. If nothing has changed since then, return
    the files of the last commit.
    """
    for branch in [base] if base else ["@{upstream}", "main", "HEAD"]:
        if fork_point := _run_git(root, "merge-base", "HEAD", branch):
            changed = _list_differences(root, fork_point.strip())
            return changed if changed or base else _list_differences(root, "HEAD~")
    if base:
        raise SystemExit(f"error: cannot compare with {base}: set BASE to a branch or a commit")
    return []


def _split_into_stems(path: PurePath) -> set[str]:
    """Return the words of a file's name, without endings: `heal` for `test_healing.py`."""
    words = re.findall(r"[a-z0-9]{3,}", path.stem.removeprefix("test_").lower())
    return {re.sub(r"(?<=...)(ing|e?s|ed?)$", "", word) for word in words} - {"and"}


def _is_named_in(text: str, path: PurePath) -> bool:
    """Return whether a test's source imports a module, or names a file of another kind."""
    if path.suffix != ".py":
        return path.name in text
    package = ".".join(path.parent.parts)
    if path.stem == "__init__":
        return f"from {package} import" in text
    return f"{package}.{path.stem}" in text or any(
        re.search(rf"\b{re.escape(path.stem)}\b", names)
        for names in re.findall(rf"from {re.escape(package)} import (\([^)]*|.*)", text)
    )


def rate_nearness(changed: PurePath, test: PurePath, text: str) -> float:
    """Return how likely a test file with the source `text` covers a file; 0 if nothing links them.

    The directories of `tests/` mirror those of `reconciler/`, and `tests/docs/` checks the manual.
    """
    directories = changed.parent.parts
    if directories[:1] in (("reconciler",), ("tests",)):
        directories = directories[1:]
    elif changed.suffix == ".md":
        directories = ("docs",)
    shared_depth = len(PurePath(os.path.commonpath([PurePath("tests", *directories), test])).parts)
    # The package counts twice, and each directory below it once.
    directory_rating = 0 if shared_depth == 1 else shared_depth
    stems = _split_into_stems(changed)
    test_stems = _split_into_stems(test)
    similarity = len(stems & test_stems) / max(1, len(stems | test_stems))
    rating = directory_rating + 2 * _is_named_in(text, changed) + 3 * similarity
    if not rating:
        return 0
    # Up to two more points for a file that often mentions the subject.
    mentions = sum(text.count(stem) for stem in stems)
    return rating + 2 * mentions / (mentions + 20)


def _is_in(test: str, places: Sequence[str]) -> bool:
    return any(PurePath(test).is_relative_to(f"tests/{place}") for place in places)


def select_tests(root: Path, changed_files: Sequence[str]) -> Selection:
    """Return the test files to run after a change to `changed_files`, which may be deleted."""
    paths = sorted(str(path.relative_to(root)) for path in root.glob("tests/**/test_*.py"))
    sources = {test: (root / test).read_text() for test in paths if not _is_in(test, CLUSTER_TESTS)}
    nearest = []
    best_rank: dict[str, int] = {}
    for changed in changed_files:
        if changed in sources:
            nearest.append(changed)
            continue
        ratings = {
            test: rate_nearness(PurePath(changed), PurePath(test), text)
            for test, text in sources.items()
        }
        near = sorted(filter(ratings.get, ratings), key=ratings.get, reverse=True)
        nearest += near[:1]
        for rank, test in enumerate(near):
            best_rank[test] = min(rank, best_rank.get(test, rank))
    cheap = [t for t in sources if _is_in(t, CHEAP_TESTS) and not _is_in(t, PROPERTY_TESTS)]
    required = list(dict.fromkeys([*nearest, *cheap]))
    optional = [test for test in sorted(best_rank, key=best_rank.get) if test not in required]
    return Selection(required, optional[:MAX_OPTIONAL_FILES])


def run_selection(
    selection: Selection,
    options: Sequence[str],
    root: Path = parallel.ROOT,
    time_limit_s: float = TIME_LIMIT_S,
) -> int:
    """Deal the files to the lanes in turn, run them, and return the exit code."""
    files = [*selection.required, *selection.optional]
    count = min(parallel.CORES + 1, MAX_LANES, len(selection.required))
    lanes = [parallel.Lane(f"lane {number + 1}", files[number::count]) for number in range(count)]
    os.environ[DEADLINE_ENV] = str(time.monotonic() + time_limit_s)
    os.environ[OPTIONAL_FILES_ENV] = os.pathsep.join(selection.optional)
    defaults = ["-m", "not (containers or browser or soak)", "-rfE", "--durations=3"]
    plugin = ["-p", "tests.runner.time_limit_plugin"]
    return parallel.run(lanes, [*defaults, *plugin, *options], root=root, allow_skips=True)


def main() -> int:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--base", default="", help="the branch or commit to compare with")
    parser.add_argument("--list", action="store_true", help="print the test files, and run none")
    arguments, pytest_options = parser.parse_known_args()
    changed_files = list_changed_files(parallel.ROOT, arguments.base)
    selection = select_tests(parallel.ROOT, changed_files)
    if arguments.list:
        print("\n".join([*selection.required, *selection.optional]))
        return 0
    print(
        f"changed files: {len(changed_files)}; test files: {len(selection.required)}, and "
        f"{len(selection.optional)} more within {TIME_LIMIT_S:.0f} s",
        flush=True,
    )
    parallel.end_at_the_first_signal()
    try:
        return run_selection(selection, pytest_options)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


if __name__ == "__main__":
    raise SystemExit(main())
