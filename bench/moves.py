"""Compare moving a 100 MB volume with plain tar over TLS.

Both hash the data on each side and finish when it is on disk. mill transfers it through the agent
RPC server, with both agents and the leader in one process, and also restarts the service.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import shutil
import socket
import ssl
import subprocess
import tempfile
import threading
import time
from pathlib import Path

import structlog

from bench.figures import Baseline, Figure, rounds, run_benchmark
from reconciler.executor.leader.volumes.move_and_delete import VolumeOperations
from reconciler.language.spec import Volume
from reconciler.pki.certificates import create_ca, issue_tls_identity
from tests.executor.drain_helpers import service
from tests.executor.world import ExecutorCluster, world

MOVE = Figure("moving a 100 MB volume to another node", "s", (Baseline("`tar` over TLS by hand"),))
FILES, FILE_BYTES = 100, 1_000_000
CHUNK_BYTES = 1 << 20


def time_tar_over_tls(source: Path, destination: Path, keys: Path) -> float:
    """Return the seconds to pipe tar through TLS and sync, with SHA-256 on both ends."""
    destination.mkdir()
    server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_tls.load_cert_chain(keys / "cert", keys / "key")
    client_tls = ssl.create_default_context(cafile=str(keys / "ca"))
    listener = socket.create_server(("127.0.0.1", 0))

    def send() -> None:
        raw, _ = listener.accept()
        digest = hashlib.sha256()
        with (
            server_tls.wrap_socket(raw, server_side=True) as out,
            subprocess.Popen(["tar", "-C", source, "-c", "."], stdout=subprocess.PIPE) as tar,
        ):
            assert tar.stdout is not None
            while chunk := tar.stdout.read(CHUNK_BYTES):
                digest.update(chunk)
                out.sendall(chunk)

    started_at = time.monotonic()
    sender = threading.Thread(target=send)
    sender.start()
    digest = hashlib.sha256()
    with (
        client_tls.wrap_socket(
            socket.create_connection(listener.getsockname()), server_hostname="node-1"
        ) as incoming,
        subprocess.Popen(["tar", "-C", destination, "-x"], stdin=subprocess.PIPE) as tar,
    ):
        assert tar.stdin is not None
        while chunk := incoming.recv(CHUNK_BYTES):
            digest.update(chunk)
            tar.stdin.write(chunk)
    sender.join()
    listener.close()
    subprocess.run(["sync", "-f", destination], check=True)
    elapsed_s = time.monotonic() - started_at
    shutil.rmtree(destination)
    return elapsed_s


async def time_volume_move(w: ExecutorCluster) -> float:
    """Move the volume and return the seconds until the service is healthy on the new node."""
    assert w.volumes is not None
    started_at = time.monotonic()
    steps = [step async for step in VolumeOperations(w.ledger, w.volumes).move("data", "")]
    assert steps[-1].phase == "done", steps[-1]
    return time.monotonic() - started_at


async def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        identity = issue_tls_identity(create_ca(), "node-1", ("127.0.0.1",))
        for file, pem in (
            ("cert", identity.cert_pem),
            ("key", identity.key_pem),
            ("ca", identity.ca_pem),
        ):
            (directory / file).write_bytes(pem)
        async with world(directory, 2) as w:
            data = Volume(name="data", path="/data", size_bytes=10**9)
            await w.has_ended(await w.deploy(service("db", volumes=(data,))))
            for round_ in rounds():
                record = w.ledger.state.volumes["data"]
                mounts = w.nodes[record.node].runtime.mounts
                assert mounts is not None
                source = mounts.directory / record.folder
                for number in range(0 if round_ else FILES):
                    (source / str(number)).write_bytes(os.urandom(FILE_BYTES))
                tar_s = await asyncio.to_thread(
                    time_tar_over_tls, source, directory / "to", directory
                )
                MOVE.record(await time_volume_move(w), tar_s)


if __name__ == "__main__":
    run_benchmark(main)
