from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

from tests.end_to_end.conftest import EndToEndCluster
from tests.images.build import BuiltTestImage, write_oci_layout


async def push_with_skopeo(
    cluster: EndToEndCluster,
    test_image: BuiltTestImage,
    directory: Path,
    node: str = "node-1",
    tag: str = "v1",
) -> None:
    """Push an image with skopeo as `images.mill/team/web:TAG`."""
    host = cluster.dev.api_url(node).removeprefix("http://")
    await asyncio.to_thread(
        subprocess.run,
        [
            "skopeo",
            "copy",
            "--quiet",
            "--dest-tls-verify=false",
            f"--dest-creds=ci:{cluster.bootstrap.token}",
            f"oci:{write_oci_layout(test_image, directory)}:v1",
            f"docker://{host}/team/web:{tag}",
        ],
        check=True,
    )
