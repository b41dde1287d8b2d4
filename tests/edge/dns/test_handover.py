"""A newer version takes the DNS process over: every question is answered, and always right."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import dns.message
import dns.rcode
import pytest
from structlog.testing import capture_logs

from reconciler.companion.launch import outdated
from reconciler.edge.dns_feed import DnsProcess, Listener
from reconciler.edge.dns_messages import home
from tests.edge.dns.test_process import (
    FEEDER,
    HOST,
    Upstream,
    folder,
    processes,
    short,
    until,
    upstream,
    zone,
)
from tests.ports import free_port
from tests.upgrade.versions import environment, following, released

__all__ = ["folder", "upstream"]
PATIENCE_S = 30.0


async def fed_by(tree: Path, served: Path, port: int, upstream: str) -> None:
    """A feeder of that version starts the process, publishes a zone, and is killed."""
    feeder = await asyncio.create_subprocess_exec(
        sys.executable, "-c", FEEDER, str(served), str(port), upstream, stdout=subprocess.PIPE,
        env=environment(tree), cwd=tree,
    )  # fmt: skip
    assert feeder.stdout is not None
    assert await feeder.stdout.readline() == b"fed\n"
    feeder.kill()
    await feeder.wait()


class Asker:
    """Asks one question after the other, each once, with patience; what was answered."""

    def __init__(self, port: int, name: str) -> None:
        self.answers: Counter[str] = Counter()
        self._enough = asyncio.Event()
        self._asking = asyncio.create_task(self._ask(port, name))

    async def _ask(self, port: int, name: str) -> None:
        loop = asyncio.get_running_loop()
        while not self._enough.is_set():
            with socket.socket(type=socket.SOCK_DGRAM) as asked:
                asked.setblocking(False)
                asked.connect((HOST, port))
                asked.send(dns.message.make_query(name, "A").to_wire())
                try:
                    async with asyncio.timeout(PATIENCE_S):
                        answer = dns.message.from_wire(await loop.sock_recv(asked, 1000))
                except TimeoutError:
                    self.answers["none"] += 1
                    continue
            text = answer.answer[0][0].to_text() if answer.answer else ""
            self.answers[text or dns.rcode.to_text(answer.rcode())] += 1

    async def asked(self, more: int) -> None:
        """Until so many more were answered."""
        target = self.answers.total() + more
        await until(lambda: self.answers.total() >= target)

    async def end(self) -> Counter[str]:
        self._enough.set()
        await self._asking
        return self.answers


@pytest.mark.parametrize("version", [released, following])
async def test_every_question_is_answered_while_a_newer_version_takes_over(
    folder: Path, upstream: tuple[str, Upstream], tmp_path: Path,
    version: Callable[[Path], Path],
) -> None:
    port = free_port()
    await fed_by(version(tmp_path), folder, port, upstream[0])
    before = processes(folder)
    askers = [Asker(port, "web.mill") for _ in range(4)]
    process = DnsProcess(folder, (Listener(HOST, port),), (upstream[0],))
    try:
        with capture_logs() as told:
            await process.ensure_running()
            await askers[0].asked(50)
            assert processes(folder) == before
            await process.publish(2, zone("10.97.0.9"))
            await until(lambda: len(found := processes(folder)) == 1 and found != before)
            await askers[0].asked(50)
            await process.publish(2, zone("10.97.0.9"))  # by the one that took over
        assert [row["event"] for row in told] == ["dns_process_renewed"]
        for asker in askers:
            assert set(await asker.end()) == {"10.97.0.9"}
        assert process.outdated == ""
        await process.publish(3, zone("10.97.0.3"))
        assert await short(port, "+tcp", "web.mill") == "10.97.0.3"
        assert not await outdated(home(folder)), "the same version would be replaced"
    finally:
        await process.stop()


async def test_what_was_passed_on_is_still_answered_by_the_former_process(
    folder: Path, upstream: tuple[str, Upstream], tmp_path: Path
) -> None:
    port = free_port()
    await fed_by(following(tmp_path), folder, port, upstream[0])
    before = processes(folder)
    process = DnsProcess(folder, (Listener(HOST, port),), (upstream[0],))
    askers = [Asker(port, "www.example.com"), Asker(port, "silent.example.com")]
    try:
        await process.ensure_running()
        await process.publish(2, zone("10.97.0.9"))
        await until(lambda: len(found := processes(folder)) == 1 and found != before)
        assert set(await askers[0].end()) == {"192.0.2.1"}
        assert set(await askers[1].end()) == {"SERVFAIL"}
    finally:
        await process.stop()


async def test_a_successor_that_does_not_start_leaves_the_former_one_and_is_told(
    folder: Path, upstream: tuple[str, Upstream], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_port()
    await fed_by(following(tmp_path), folder, port, upstream[0])
    before = processes(folder)
    process = DnsProcess(folder, (Listener(HOST, port),), (upstream[0],))
    try:
        with monkeypatch.context() as broken:
            broken.setattr(sys, "executable", "/bin/false")
            await process.ensure_running()
            await process.publish(2, zone("10.97.0.2"))
            await until(lambda: process.outdated)
        assert "does not start" in process.outdated
        assert processes(folder) == before
        await process.publish(3, zone("10.97.0.3"))
        assert await short(port, "web.mill") == "10.97.0.3"
    finally:
        await process.stop()
