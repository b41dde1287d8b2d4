"""BuildKit starts beside the fetch of a commit, and its disk returns freed space to the host."""

from __future__ import annotations

import os
import signal
from contextlib import closing, suppress
from pathlib import Path

import pytest

from reconciler.api.calls.sources import AddSource, RemoveSource, ShowSource
from reconciler.api.types.sources import AddSourceRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.git.git_fixtures import GitServer, GitWorkTree
from tests.images.busybox import find_busybox

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]

SCRATCH_BYTES = 40 << 20
DOCKERFILE = f"""FROM scratch
COPY --chmod=755 busybox /
RUN ["/busybox", "sh", "-c", "/busybox head -c {SCRATCH_BYTES} /dev/urandom >/scratch && \\
  /busybox sync /scratch && /busybox rm /scratch"]
"""


def kill_buildkit(cluster: EndToEndCluster) -> None:
    """Kill the processes whose root directory contains one of this cluster's sandboxes."""
    sandboxes = list(cluster.dev.data_dir.glob("*/builds/sandbox"))
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if any((process / "root/build").samefile(sandbox) for sandbox in sandboxes):
                os.kill(int(process.name), signal.SIGKILL)


async def test_buildkit_starts_beside_the_fetch_and_its_disk_returns_freed_space(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    data_dir, repository = cluster.dev.data_dir, GitWorkTree(tmp_path / "app")
    files = {"Dockerfile": DOCKERFILE, "busybox": find_busybox().read_bytes()}
    repository.commit(files | {"app.mill": 'task "job" { build { } }'})

    def measure_disks() -> int:
        return sum(disk.stat().st_blocks * 512 for disk in data_dir.glob("*/builds/buildkit"))

    async def has_returned_space() -> bool:
        return measure_disks() < bytes_before + SCRATCH_BYTES

    async def is_running() -> bool:
        return any(data_dir.glob("*/builds/sandbox/socket"))

    async def is_stopped() -> bool:
        return not any(data_dir.glob("*/builds/sandbox"))

    bytes_before = measure_disks()
    async with cluster.client() as client:

        async def is_synced() -> bool:
            return (await client.call(ShowSource("early"))).applied == repository.head()

        with closing(GitServer(tmp_path)) as forge:
            url = forge.url(repository)
            await client.call(AddSource(AddSourceRequest(name="early", url=url, poll="1s")))
            await eventually(is_synced, 240.0)
            await eventually(has_returned_space, 60.0)

            kill_buildkit(cluster)
            await eventually(is_stopped, 60.0)
            forge.stall_fetches.set()
            repository.commit({"line": "new"})
            await eventually(is_running, 60.0)
            assert not await is_synced()
            await client.call(RemoveSource("early", prune=True))
