"""Compare a request through the ingress with one directly to the service."""

from __future__ import annotations

import logging
import tempfile
from pathlib import Path

import structlog

from bench.edge_setup import run_edge, start_backend, time_requests
from bench.figures import Baseline, Figure, in_turns, rounds, run_benchmark

REQUESTS_PER_TURN = 100
DIRECT = (Baseline("directly to the service"),)
KEEP_ALIVE = Figure("a request through the ingress, on an open connection", "s", DIRECT)
NEW_CONNECTION = Figure("a request through the ingress, on a new connection", "s", DIRECT)


async def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    server, backend = await start_backend(b"a")
    with tempfile.TemporaryDirectory() as directory:
        async with run_edge(Path(directory), backend) as (ingress, _):
            for number in rounds(budget_s=4):
                for figure in (KEEP_ALIVE, NEW_CONNECTION):
                    keep_alive = figure is KEEP_ALIVE
                    seconds = {
                        port: await time_requests(port, REQUESTS_PER_TURN, keep_alive=keep_alive)
                        for port in in_turns(number, (ingress, backend.port))
                    }
                    figure.record(seconds[ingress], seconds[backend.port])
    server.close()


if __name__ == "__main__":
    run_benchmark(main)
