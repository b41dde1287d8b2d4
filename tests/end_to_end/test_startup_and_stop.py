"""A real container's `startup` command and stop signal belong to its current start."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.end_to_end.conftest import EndToEndCluster, eventually, try_start_node
from tests.end_to_end.volume_jobs import publish_shell

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]

MANIFEST = """
service "db" {
  image = "REG/shell:v1"; cpu = 0.1; memory = "64M"; stop_signal = "SIGUSR1"
  command = ["sh", "/run.sh"]
  file "/run.sh" {
    content = <<END
for name in USR1 USR2 TERM; do trap "echo $name >>/data/events; exit" $name; done
until test -s /data/crash; do sleep 0.5; done
: >/data/crash
exit 1
END
  }
  health {
    startup  = ["sh", "-c", "echo startup >>/data/events"]
    command  = ["sh", "-c", ": >/data/probed"]
    interval = "1s"; timeout = "30s"
  }
  volume "starts" { path = "/data"; size = "10M" }
}
"""


async def test_startup_and_stop_signal_outlast_the_agent_but_not_the_container(
    cluster: EndToEndCluster,
) -> None:
    publish_shell(cluster.registry)
    await cluster.deploy(MANIFEST)
    (volume,) = filter(Path.is_dir, cluster.dev.data_dir.glob("*/volumes/starts.*"))
    node = volume.parent.parent.name

    def read_events() -> list[str]:
        return (volume / "events").read_text().split()

    os.kill(cluster.pid(node), signal.SIGKILL)
    await eventually(lambda: try_start_node(cluster, node))
    (volume / "probed").unlink()
    await eventually((volume / "probed").exists, 180)
    assert read_events() == ["startup"]

    (volume / "crash").write_text("now")
    await eventually(lambda: read_events() == ["startup", "startup"], 180)

    await cluster.deploy(MANIFEST.replace("SIGUSR1", "SIGUSR2"))
    assert read_events() == ["startup", "startup", "USR1", "startup"]
