"""Soak test in which three boxes join, reboot under load, lose power and leave.

Run it with `python -m tests.vm.soak`. Each step prints its result; a failure exits with 1.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.failures.rows import covers
from tests.images.build import publish_demo_images, push_image, shell_image
from tests.images.registry import local_registry
from tests.vm.boxes import SystemdBox, box_skip_reason, create_boxes
from tests.vm.mill import (
    count_healthy,
    deploy,
    list_allocations,
    node_statuses,
    serve_images,
    start_node,
)

REPLICAS = 3
WEB_MANIFEST = """
service "web" {
  image = "127.0.0.1:5000/web:v1"
  port = 3000; replicas = 3; cpu = 0.1; memory = "64M"; user = "1000"
  health { path = "/health"; interval = "5s" }
  route "app.example.com" { path = "/" }
}
"""
VOLUME_MANIFEST = """
service "NAME" {
  image = "127.0.0.1:5000/shell:v1"; cpu = 0.1; memory = "32M"; stop_timeout = "1s"
  command = ["sh", "-c", "sleep 1000000"]; disposable_paths = ["/new/one"]
  volume "NAME" { path = "/data"; size = "64Mi" }
}
"""
LOAD_SCRIPT = (
    "while [ ! -e /tmp/enough ]; do curl -s -m 10 -o /dev/null -w '%{http_code}\\n' "
    "-H 'Host: app.example.com' http://ADDRESS/; sleep 0.05; done; rm /tmp/enough"
)


def main() -> int:
    """Run all steps and return 0, or return 3 if boxes cannot start on this host."""
    if box_skip_reason():
        print(f"no boxes: {box_skip_reason()}")
        return 3
    with (
        tempfile.TemporaryDirectory(prefix="mill-boxes-") as directory,
        create_boxes(Path(directory), count=3) as machines,
    ):
        for step in (_join, _reboot_under_load, _all_reboot, _power_cut, _leave):
            started_at = time.monotonic()
            step(machines)
            print(f"{time.monotonic() - started_at:5.0f} s  {step.__name__.strip('_')}", flush=True)
    print("boxes: all as it should be")
    return 0


def _join(machines: list[SystemdBox]) -> None:
    for box in machines:
        with local_registry(box.disk_dir / "var/registry") as url:
            publish_demo_images(url)
            push_image(url, "shell", "v1", shell_image())
        box.power_on()
        serve_images(box)
    first, *others = machines
    start_node(first)
    output = first.run("mill token create --join --uses 2")
    line = re.search(r"(?m)^mill join .*", output)
    assert line is not None, output
    for box in others:
        start_node(box, line[0])
    first.wait_until(
        lambda: set(node_statuses(first).values()) == {"ready"} and len(node_statuses(first)) == 3
    )
    deploy(first, WEB_MANIFEST)
    assert {row["node"] for row in list_allocations(first)} == set(node_statuses(first))


@covers("a node reboots")
def _reboot_under_load(machines: list[SystemdBox]) -> None:
    """Check that allocations move off a machine before it reboots, so that no request fails."""
    first, second, _ = machines
    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(first.run, LOAD_SCRIPT.replace("ADDRESS", first.address))
        second.reboot()
        first.wait_until(lambda: set(node_statuses(first).values()) == {"ready"})
        first.run("touch /tmp/enough")
        codes = load.result().split()
    assert len(codes) > REPLICAS
    assert set(codes) == {"200"}, codes
    assert count_healthy(first) == REPLICAS


def _all_reboot(machines: list[SystemdBox]) -> None:
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(SystemdBox.shut_down_for_reboot, machines))
    for box in machines:
        box.power_off()
        box.power_on()
    first = machines[0]
    first.wait_until(
        lambda: count_healthy(first) == REPLICAS and set(node_statuses(first).values()) == {"ready"}
    )


def _power_cut(machines: list[SystemdBox]) -> None:
    first, _, third = machines
    third.power_off()
    first.wait_until(lambda: "down" in node_statuses(first).values())
    first.wait_until(lambda: count_healthy(first) == REPLICAS)
    third.power_on()
    first.wait_until(lambda: set(node_statuses(first).values()) == {"ready"})


def _leave(machines: list[SystemdBox]) -> None:
    """Check that volumes in use move off a leaving node, and unused volumes stay on its disk."""
    first, second, _ = machines
    leaving_node = second.run("hostname").strip()
    for box in machines:  # each has rebooted since
        serve_images(box)
    for name in ("db", "old"):
        deploy(first, VOLUME_MANIFEST.replace("NAME", name))
        first.run(f"mill exec {name} -- /bin/busybox sh -c 'echo rows of {name} >/data/rows'")
        if leaving_node not in first.run(f"mill volume show {name}"):
            first.run(f"mill volume move {name} {leaving_node}")
    first.run("mill delete old")
    print(second.run("mill leave"))
    assert len(node_statuses(first)) == 2
    first.wait_until(lambda: count_healthy(first) == REPLICAS + 1)
    assert first.run("mill exec db -- /bin/busybox cat /data/rows").strip() == "rows of db"
    assert second.run("ls /var/lib/mill; pgrep -x server || true").split() == ["volumes"]
    rows = second.run("find /var/lib/mill/volumes -name rows -exec cat {} +").splitlines()
    assert "rows of old" in rows, rows


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (AssertionError, subprocess.SubprocessError) as error:
        print(f"wrong: {error}")
        sys.exit(1)
