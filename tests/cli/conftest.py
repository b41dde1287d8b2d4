"""Fixtures that run CLI commands through the real entry point, against an in-process API."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import structlog

from reconciler.cli.main import run_command_line
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import TOKENS, ApiTestCluster, running_cluster


@dataclass(frozen=True)
class CliResult:
    code: int
    out: str
    err: str

    @property
    def lines(self) -> list[str]:
        return self.out.splitlines()


@dataclass
class CliRunner:
    """Runs the CLI with a temporary working directory and home. `address` is the API address to
    use, if any.
    """

    capsys: pytest.CaptureFixture[str]
    monkeypatch: pytest.MonkeyPatch
    work_dir: Path
    address: str = ""
    has_terminal: bool = False

    def __call__(self, *arguments: str, stdin: bytes = b"") -> CliResult:
        self.capsys.readouterr()
        self.monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        if self.has_terminal:
            self.monkeypatch.setattr("sys.stdin.isatty", lambda: True)
            self.monkeypatch.setattr("sys.stderr.isatty", lambda: True)
        connection_args = (
            ("--address", self.address, "--token", TOKENS["admin"]) if self.address else ()
        )
        code = run_command_line([*connection_args, *arguments])
        out, err = self.capsys.readouterr()
        return CliResult(code, out, err)

    async def run_async(self, *arguments: str, stdin: bytes = b"") -> CliResult:
        """Run a command in a thread, so that the test's event loop can keep serving the API."""
        return await asyncio.to_thread(self, *arguments, stdin=stdin)

    def write(self, name: str, text: str) -> Path:
        path = self.work_dir / name
        path.write_text(text)
        return path


@pytest.fixture
def offline(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[CliRunner]:
    """Yield a CLI runner that has no cluster."""
    logging = structlog.get_config()
    home, work_dir = tmp_path / "home", tmp_path / "here"
    home.mkdir()
    work_dir.mkdir()
    for name in ("MILL_ADDRESS", "MILL_TOKEN", "MILL_CA", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(work_dir)
    yield CliRunner(capsys, monkeypatch, work_dir)
    structlog.configure(**logging)


@pytest.fixture
async def cluster() -> AsyncIterator[ApiTestCluster]:
    async with running_cluster(format=FORMAT) as test_cluster:
        yield test_cluster


@pytest.fixture
async def two_node_cluster() -> AsyncIterator[ApiTestCluster]:
    """Yield a cluster in which node-1 is the leader and node-2 a follower."""
    async with running_cluster(2, format=FORMAT) as test_cluster:
        yield test_cluster


@pytest.fixture
def mill(offline: CliRunner, cluster: ApiTestCluster) -> CliRunner:
    """Return a CLI runner connected to a single-node cluster."""
    offline.address = cluster.nodes[0].url
    return offline
