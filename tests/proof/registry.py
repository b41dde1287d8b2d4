"""Run the OCI distribution conformance suite: `python -m tests.proof.registry`.

Go fetches and builds the suite. It runs against a single node, then against one of two nodes, which
replicates everything pushed.
"""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import structlog

from reconciler.buildkitd.compiler import find_go
from tests.api.cluster import TOKENS
from tests.executor.image_cluster import ImageCluster, containerd_daemons

CONFORMANCE_MODULE = (
    "github.com/opencontainers/distribution-spec/conformance@v0.0.0-20260831232431-97274622c111"
)
CONFORMANCE_ENV = {
    "OCI_VERSION": "1.1",
    "OCI_TLS": "disabled",
    "OCI_LOG": "error",
    "OCI_API_BLOBS_UPLOAD_CANCEL": "true",
    "OCI_API_BLOBS_DIGEST_HEADER": "true",
    "OCI_API_MANIFESTS_DIGEST_HEADER": "true",
    # The specification makes these optional.
    "OCI_API_MANIFESTS_ATOMIC": "false",  # deleted content remains until the next cleanup pass
    "OCI_DATA_SHA512": "false",  # containerd addresses content by SHA-256
    "OCI_DATA_NONDISTRIBUTABLE": "false",  # Windows layers, which only Microsoft distributes
}


async def run_conformance(program: Path, directory: Path, nodes: int) -> bool:
    """Run the suite against a new cluster, print failures and counts, and return True if
    it passes.
    """
    with containerd_daemons(directory, nodes) as node_daemons:
        cluster = ImageCluster(node_daemons, "proof")
        try:
            await cluster.start()
            env = (
                os.environ
                | CONFORMANCE_ENV
                | {
                    "OCI_REGISTRY": cluster.nodes[0].url.removeprefix("http://"),
                    "OCI_USERNAME": "proof",
                    "OCI_PASSWORD": TOKENS["admin"],
                    "OCI_RESULTS_DIR": str(directory / "results"),
                }
            )
            run = await asyncio.to_thread(
                subprocess.run,
                [program],
                env=env,
                cwd=directory,
                text=True,
                stdout=subprocess.PIPE,
                check=False,
            )
        finally:
            await cluster.stop()
    details, _, counts = run.stdout.partition("OCI Conformance Result: ")
    lines = details.splitlines()
    for number, line in enumerate(lines):
        if line.endswith(": FAIL") and lines[number + 1 :][:1] and "- " in lines[number + 1][:12]:
            print(line.strip(), lines[number + 1].strip())
    print(f"{nodes} nodes: {' '.join(counts.partition('Total')[0].replace('.', '').split())}")
    return run.returncode == 0 and counts.startswith("Pass")


async def main() -> int:
    """Run the suite on one and two nodes, and return 1 if it fails."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        env = os.environ | {"GOBIN": name, "GOFLAGS": "-modcacherw"}
        await asyncio.to_thread(
            subprocess.run,
            ["nice", find_go(env), "install", CONFORMANCE_MODULE],
            env=env,
            cwd="/",
            check=True,
        )
        passed = [
            await run_conformance(directory / "conformance", directory / str(nodes), nodes)
            for nodes in (1, 2)
        ]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
