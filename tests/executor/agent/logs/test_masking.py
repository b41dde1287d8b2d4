"""The log process stores no secret of a container, and changes nothing else."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.executor.agent.container_secrets import ContainerSecrets
from reconciler.executor.agent.log_masking import OutputMasker, list_texts_to_mask
from reconciler.executor.agent.logfile import MAX_LINE_BYTES
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.rpc.messages import (
    ContainerEnvVar,
    EncryptedSecret,
    PlainTextValue,
    ProbeConfig,
    StartRequest,
)
from reconciler.fsm.secret_encryption import encrypt_secret_value
from tests.edge.companions import companion_pids
from tests.executor.agent.logs.writers import ALLOC, read_texts, wait_until_logged, write_fifo
from tests.support.wait import wait_until

CLUSTER_KEY = bytes(32)
KEY = "sk-4fJ7pQ2mXw9RtB6yLd3H"
URL = "postgres://app:Zq81vTn04k%2FLwPx7e@db/app"
PEM = "BEGIN\r\nMIIEvQIBADANBgkqhkiG9w0B\r\nEND\r\n"


@pytest.mark.parametrize(
    ("printed", "stored"),
    [
        (f"key={KEY}!", "key=***!"),
        (f"cannot connect to {URL}", "cannot connect to ***"),
        ("wrong password Zq81vTn04k/LwPx7e", "wrong password ***"),
        ("user app, password Zq81vTn04k%2FLwPx7e", "user app, password ***"),
        ("bad line MIIEvQIBADANBgkqhkiG9w0B", "bad line ***"),
        (PEM.strip(), "***"),
        ("BEGIN postgres eleven-char END", "BEGIN postgres eleven-char END"),
    ],
)
def test_only_long_values_lines_and_passwords_are_masked(printed: str, stored: str) -> None:
    masker = OutputMasker(list_texts_to_mask([KEY, URL, PEM, "postgres", "eleven-char", ""]))
    assert masker.feed(f"{printed}\n".encode()) == f"{stored}\n".encode()


def test_variable_is_masked_as_a_whole_only_if_it_contains_a_secret() -> None:
    nonce = bytes(12)
    secret = EncryptedSecret("db", nonce, encrypt_secret_value(CLUSTER_KEY, nonce, "db", "short"))
    values = {
        "DATABASE_URL": (PlainTextValue("postgres://app:"), secret, PlainTextValue("@db")),
        "CACHE_URL": (PlainTextValue("redis://"), PlainTextValue("cache.mill:6379")),
    }
    request = StartRequest(
        term=1,
        alloc=ALLOC,
        service="web",
        image="",
        digest="",
        address="",
        probe=ProbeConfig(kind="running"),
        memory_bytes=1,
        env=tuple(ContainerEnvVar(*item) for item in values.items()),
    )
    masker = OutputMasker(ContainerSecrets(CLUSTER_KEY, [request]).texts_masked_in_logs[ALLOC])
    output = b"short postgres://app:short@db redis://cache.mill:6379"
    assert masker.mask(output) == b"short *** redis://cache.mill:6379"


@pytest.mark.parametrize("column", range(8))
def test_shortest_value_is_masked_at_every_position(column: int) -> None:
    masker = OutputMasker(list_texts_to_mask(["twelve-chars"]))
    assert masker.mask(b"." * column + b"twelve-chars") == b"." * column + b"***"


@given(
    padding=st.sampled_from([0, MAX_LINE_BYTES - 10, MAX_LINE_BYTES + 20, 3 * MAX_LINE_BYTES]),
    cuts=st.lists(st.integers(0, len(KEY) + 3), max_size=3),
    end=st.sampled_from([b"", b"\n"]),
)
def test_value_is_masked_however_the_output_is_cut(
    padding: int, cuts: list[int], end: bytes
) -> None:
    masker = OutputMasker(list_texts_to_mask([KEY]))
    output = b"." * padding + KEY.encode() + b" ok" + end
    bounds = [0, *sorted(padding + cut for cut in cuts), len(output)]
    stored = b""
    for start, stop in pairwise(bounds):
        stored += masker.feed(output[start:stop])
        assert len(masker.partial_line) <= MAX_LINE_BYTES + len(KEY)
    assert stored + masker.flush() == b"." * padding + b"*** ok" + end


@pytest.fixture
async def logs(tmp_path: Path) -> AsyncIterator[LogStore]:
    store = LogStore(tmp_path / "logs")
    yield store
    await store.stop()


@pytest.mark.slow
async def test_secret_reaches_no_file_even_after_the_log_process_was_killed(
    logs: LogStore, tmp_path: Path
) -> None:
    await logs.ensure_log_writer_running()
    large = "".join(f"{number:063}\n" for number in range(4096))
    logs.masked_texts[ALLOC] = list_texts_to_mask([KEY, large])
    stdout, _ = await logs.start_capturing_output(ALLOC)
    other_stdout, _ = await logs.start_capturing_output("other")
    write_fifo(stdout, f"first {KEY} {7:063}\n".encode())
    write_fifo(other_stdout, f"guess {7:063}\n".encode())
    await wait_until_logged(logs, ALLOC, "first *** ***")
    await wait_until_logged(logs, "other", f"guess {7:063}")

    (pid,) = companion_pids(logs.directory)
    os.kill(pid, signal.SIGKILL)
    await wait_until(lambda: not companion_pids(logs.directory))
    write_fifo(stdout, f"second {KEY}\nunfinished {KEY}".encode())
    await logs.stop_capturing_output(ALLOC)
    assert await read_texts(logs) == ["first *** ***", "second ***", "unfinished ***"]
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert [path for path in files if KEY.encode() in path.read_bytes()] == []


@pytest.mark.slow
async def test_attached_container_gets_its_mask_but_piped_output_stays_whole(
    logs: LogStore, tmp_path: Path
) -> None:
    stdout, _ = await logs.start_capturing_output(ALLOC)
    logs.masked_texts[ALLOC] = list_texts_to_mask([KEY])
    await logs.start_capturing_output(ALLOC)
    os.mkfifo(tmp_path / "tap")
    with open(os.open(tmp_path / "tap", os.O_RDWR | os.O_NONBLOCK), "rb", buffering=0) as tap:
        await logs.copy_output_to_fifos(ALLOC, tmp_path / "tap", tmp_path / "tap")
        write_fifo(stdout, f"{KEY}\n".encode())
        await logs.flush_output_to_attached_client(ALLOC)
        await logs.stop_capturing_output(ALLOC)
        assert tap.read(100) == f"{KEY}\n".encode()
    assert "***" in (logs.directory / ALLOC / "current").read_text()
