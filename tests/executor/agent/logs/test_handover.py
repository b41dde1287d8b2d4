"""A newer version takes over the log process without losing, splitting or repeating lines."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from reconciler.executor.agent.logs import LogStore
from tests.edge.companions import (
    cached_source_tree,
    companion_pids,
    long_node_dir,
    read_first_line_and_kill,
)
from tests.executor.agent.logs.writers import (
    AGENT_SCRIPT,
    ALLOC,
    read_texts,
    start_continuous_writer,
    stop_continuous_writer,
    wait_until_logged,
    write_fifo,
)
from tests.support.wait import wait_until
from tests.upgrade.versions import create_next_version, extract_first_release

pytestmark = pytest.mark.slow


@pytest.fixture
def logs_dir(tmp_path: Path) -> Path:
    return long_node_dir(tmp_path) / "logs"


@pytest.fixture
async def logs(logs_dir: Path) -> AsyncIterator[LogStore]:
    store = LogStore(logs_dir)
    yield store
    await store.stop()
    assert companion_pids(logs_dir) == []


async def attach_with_version(tree: Path, directory: Path) -> str:
    """Start the log process from an agent of another version, kill the agent, and return the stdout
    FIFO.
    """
    return (await read_first_line_and_kill(AGENT_SCRIPT, directory, ALLOC, tree=tree)).split()[0]


@pytest.mark.parametrize(
    ("version", "lines"), [(extract_first_release, "whole"), (create_next_version, "torn")]
)
async def test_no_line_is_lost_while_a_newer_version_takes_over(
    logs: LogStore,
    logs_dir: Path,
    tmp_path_factory: pytest.TempPathFactory,
    version: Callable[[Path], Path],
    lines: str,
) -> None:
    stdout = await attach_with_version(cached_source_tree(version, tmp_path_factory), logs_dir)
    writer_process = await start_continuous_writer(stdout, lines)
    async with asyncio.timeout(60):
        while len(await logs.tail(ALLOC, 100)) < 100:
            await asyncio.sleep(0.01)
    before = companion_pids(logs_dir)
    await logs.ensure_log_writer_running()
    assert companion_pids(logs_dir) == before
    await logs.upgrade_log_process()
    assert logs.upgrade_error == ""
    after = companion_pids(logs_dir)
    assert len(after) == 1
    assert after != before
    await logs.upgrade_log_process()  # the same version replaces nothing
    assert companion_pids(logs_dir) == after
    count = await stop_continuous_writer(writer_process)
    await logs.start_capturing_output(ALLOC)
    await logs.stop_capturing_output(ALLOC)
    assert await read_texts(logs) == [f"line {number} is whole" for number in range(count)]


async def test_partial_line_is_completed_after_handover(
    logs: LogStore, logs_dir: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    stdout = await attach_with_version(
        cached_source_tree(create_next_version, tmp_path_factory), logs_dir
    )
    await logs.start_capturing_output(ALLOC)
    write_fifo(stdout, b"first\nbegun by the one")
    await wait_until_logged(logs, ALLOC, "first")
    await logs.upgrade_log_process()
    write_fifo(stdout, b", ended by the other\n")
    lines = await wait_until_logged(logs, ALLOC, "begun by the one, ended by the other")
    assert len(lines) == 2


async def test_failed_upgrade_keeps_old_log_process_and_reports_error(
    logs: LogStore,
    logs_dir: Path,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stdout = await attach_with_version(
        cached_source_tree(create_next_version, tmp_path_factory), logs_dir
    )
    before = companion_pids(logs_dir)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "executable", "/bin/false")
        await logs.upgrade_log_process()
    assert "cannot start the log process" in logs.upgrade_error
    assert companion_pids(logs_dir) == before
    write_fifo(stdout, b"still heard\n")
    await wait_until_logged(logs, ALLOC, "still heard")
    await logs.upgrade_log_process()
    assert logs.upgrade_error == ""
    await wait_until(lambda: companion_pids(logs_dir) != before)
