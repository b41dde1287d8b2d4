"""Keep every round that ran on a commit of the product. Nothing here deletes or replaces a file.

Each run of a benchmark has a directory, `build/bench/COMMIT/NAME/METHOD/RUN`. METHOD is a hash of
the benchmark's code, so rounds of different methods are never mixed.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import msgspec

from bench.figures import Round
from bench.verdicts import Summary, summarize

ROUNDS_FILE, SUCCESS_FILE = "rounds.jsonl", "succeeded"
_TRIALS = "trials"
_PRODUCT_PATHS = ("reconciler", "python.lock", "requirements.lock")
_NOT_PART_OF_A_METHOD = {"figures", "cleanup"}
_BENCH_IMPORT_RE = re.compile(
    r"^ *(?:from|import) bench\.(\w+)|^ *from bench import (\([^)]*\)|.*)|\"bench\.(\w+)\"",
    re.MULTILINE,
)


@dataclass(frozen=True)
class BenchmarkResults:
    """The figures of one benchmark from all its runs on a commit."""

    name: str
    summaries: list[Summary]
    runs: int
    failed_runs: int
    """The runs that crashed, got a wrong result or were interrupted. Their rounds count too."""
    has_last_run_failed: bool
    uncounted_runs: int
    """The trials, and the runs of other versions of the benchmark's code."""


class RoundStore:
    """The runs of all benchmarks on the product's current commit."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.commit = _describe_product(root)
        self._directory = root / "build" / "bench" / self.commit

    def begin_run(self, name: str, *, is_trial: bool = False) -> Path:
        """Create the directory of a run, which counts as failed until it has `SUCCESS_FILE`."""
        method = _TRIALS if is_trial else _hash_method(self.root, name)
        directory = self._directory / name / method / str(time.time_ns())
        directory.mkdir(parents=True)
        return directory

    def load_results(self, name: str) -> BenchmarkResults:
        runs = sorted((self._directory / name / _hash_method(self.root, name)).glob("*"))
        failed = [run for run in runs if not (run / SUCCESS_FILE).exists()]
        return BenchmarkResults(
            name,
            summarize(item for run in runs for item in load_rounds(run)),
            len(runs),
            len(failed),
            has_last_run_failed=bool(runs) and runs[-1] in failed,
            uncounted_runs=len(list((self._directory / name).glob("*/*"))) - len(runs),
        )


def load_rounds(run: Path) -> list[Round]:
    """Return the rounds of a run, without a last line that a crash left incomplete."""
    file = run / ROUNDS_FILE
    lines = file.read_bytes().rpartition(b"\n")[0] if file.exists() else b""
    return msgspec.json.Decoder(Round).decode_lines(lines)


def _describe_product(root: Path) -> str:
    """Return the last commit that changed the product, with a hash of any uncommitted changes."""

    def git(*args: str) -> bytes:
        return subprocess.check_output(["git", *args, "--", *_PRODUCT_PATHS], cwd=root)

    commit = git("log", "-1", "--format=%H").decode()[:8]
    changes = git("status", "--porcelain") + git("diff", "HEAD")
    return f"{commit}-dirty-{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


def _hash_method(root: Path, name: str) -> str:
    """Hash a benchmark's module, and the files in `bench/` that it imports or starts."""
    digest, pending, seen = hashlib.sha256(), [name], set(_NOT_PART_OF_A_METHOD)
    while pending:
        if (module := pending.pop()) in seen:
            continue
        seen.add(module)
        for file in sorted((root / "bench").glob(f"{module}.*")):
            source = file.read_text()
            digest.update(source.encode())
            pending += re.findall(r"(\w+)\.c\b", source)
            for match in _BENCH_IMPORT_RE.findall(source):
                pending += re.findall(r"\w+", " ".join(match))
    return digest.hexdigest()[:8]
