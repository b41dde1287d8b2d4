"""`python -m tests.vm.soak`: three boxes over what happens to machines: they join, reboot under
load, lose their power, and leave. Each step says what it saw; a wrong one ends the run with 1."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.images.build import publish_demo_images, push, shell_image
from tests.images.registry import local_registry
from tests.vm.boxes import Box, boxes, missing
from tests.vm.mill import allocations, begin, deploy, healthy, nodes, serve_images

REPLICAS = 3
WEB = """
service "web" {
  image = "127.0.0.1:5000/web:v1"
  port = 3000; replicas = 3; cpu = 0.1; memory = "64M"; user = "1000"
  health { path = "/health"; interval = "5s" }
  route "app.example.com" { path = "/" }
}
"""
KEPT = """
service "NAME" {
  image = "127.0.0.1:5000/shell:v1"; cpu = 0.1; memory = "32M"; stop_timeout = "1s"
  command = ["sh", "-c", "sleep 1000000"]
  volume "NAME" { path = "/data"; size = "64Mi" }
}
"""
LOAD = ("while [ ! -e /tmp/enough ]; do curl -s -m 10 -o /dev/null -w '%{http_code}\\n' "
        "-H 'Host: app.example.com' http://ADDRESS/; sleep 0.05; done; rm /tmp/enough")


def main() -> int:
    """0 after all steps; 3 where no box can be started."""
    if missing():
        print(f"no boxes: {missing()}")
        return 3
    with tempfile.TemporaryDirectory(prefix="mill-boxes-") as folder, \
            boxes(Path(folder), count=3) as machines:
        for step in (_join, _reboot_under_load, _all_reboot, _power_cut, _leave):
            begun = time.monotonic()
            step(machines)
            print(f"{time.monotonic() - begun:5.0f} s  {step.__name__.strip('_')}", flush=True)
    print("boxes: all as it should be")
    return 0


def _join(machines: list[Box]) -> None:
    for box in machines:
        with local_registry(box.folder / "var/registry") as url:
            publish_demo_images(url)
            push(url, "shell", "v1", shell_image())
        box.on()
        serve_images(box)
    first, *others = machines
    begin(first)
    told = first.run("mill token create --join --uses 2")
    line = re.search(r"(?m)^mill join .*", told)
    assert line is not None, told
    for box in others:
        begin(box, line[0])
    first.until(lambda: set(nodes(first).values()) == {"ready"} and len(nodes(first)) == 3)
    deploy(first, WEB)
    assert {row["node"] for row in allocations(first)} == set(nodes(first))


def _reboot_under_load(machines: list[Box]) -> None:
    """What runs on a machine that reboots moves away first: no request fails."""
    first, second, _ = machines
    with ThreadPoolExecutor(1) as asking:
        load = asking.submit(first.run, LOAD.replace("ADDRESS", first.address))
        second.reboot()
        first.until(lambda: set(nodes(first).values()) == {"ready"})
        first.run("touch /tmp/enough")
        codes = load.result().split()
    assert len(codes) > REPLICAS
    assert set(codes) == {"200"}, codes
    assert healthy(first) == REPLICAS


def _all_reboot(machines: list[Box]) -> None:
    with ThreadPoolExecutor(3) as at_once:
        list(at_once.map(Box.go_down, machines))
    for box in machines:
        box.off()
        box.on()
    first = machines[0]
    first.until(lambda: healthy(first) == REPLICAS and set(nodes(first).values()) == {"ready"})


def _power_cut(machines: list[Box]) -> None:
    first, _, third = machines
    third.off()
    first.until(lambda: "down" in nodes(first).values())
    first.until(lambda: healthy(first) == REPLICAS)
    third.on()
    first.until(lambda: set(nodes(first).values()) == {"ready"})


def _leave(machines: list[Box]) -> None:
    """What a service needs moves along, and what nobody needs now stays where it is."""
    first, second, _ = machines
    here = second.run("hostname").strip()
    for box in machines:  # each has rebooted since
        serve_images(box)
    for name in ("db", "old"):
        deploy(first, KEPT.replace("NAME", name))
        first.run(f"mill exec {name} -- /bin/busybox sh -c 'echo rows of {name} >/data/rows'")
        if here not in first.run(f"mill volume show {name}"):
            first.run(f"mill volume move {name} {here}")
    first.run("mill delete old")
    print(second.run("mill leave"))
    assert len(nodes(first)) == 2
    first.until(lambda: healthy(first) == REPLICAS + 1)
    assert first.run("mill exec db -- /bin/busybox cat /data/rows").strip() == "rows of db"
    assert second.run("ls /var/lib/mill; pgrep -x server || true").split() == ["volumes"]
    found = second.run("find /var/lib/mill/volumes -name rows -exec cat {} +").splitlines()
    assert "rows of old" in found, found


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (AssertionError, subprocess.SubprocessError) as error:
        print(f"wrong: {error}")
        sys.exit(1)
