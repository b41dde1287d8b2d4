from __future__ import annotations

import contextlib
from pathlib import Path

from reconciler.api.calls import Stream
from reconciler.api.client import Client
from reconciler.api.sse import ProgressEventData
from tests.end_to_end.conftest import EndToEndCluster
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox


def publish_shell(registry: str, tag: str = "v1", **run: object) -> None:
    """Push an image that contains only busybox. `run` is added to the image config."""
    program = find_busybox().read_bytes()
    files = [
        LayerFile(f"bin/{name}", program, mode=0o755)
        for name in ("sh", "cat", "grep", "sleep", "test")
    ]
    config = {"Env": ["PATH=/bin"], **run}
    push_image(f"http://{registry}", "shell", tag, build_image([build_layer(files)], config))


async def run_volume_job(client: Client, job: Stream[ProgressEventData]) -> ProgressEventData:
    steps = [step async for step in client.follow_job(job)]
    assert steps[-1].phase == "done", steps[-1].reason
    return steps[-1]


def list_volume_dirs(cluster: EndToEndCluster, volume: str) -> list[Path]:
    """Return the volume's directories on node-1, newest last."""
    ctimes = {}
    for path in (cluster.dev.data_dir / "node-1/volumes").glob(f"{volume}.*"):
        with contextlib.suppress(FileNotFoundError):  # it is being removed
            ctimes[path] = path.stat().st_ctime_ns
    return sorted(ctimes, key=lambda path: ctimes[path])
