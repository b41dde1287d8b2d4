"""Run `make demo` beside a Docker container with a published port: `make soak PARTS=docker`.

Both run in new network and mount namespaces. Docker is Debian's, unpacked and not installed. Its
container must answer throughout, and the machine must be the same afterwards.
"""

from __future__ import annotations

import contextlib
import difflib
import http.client
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from examples.demo.images import postgres_image, shop_image
from reconciler.net.netns import run_in_namespace
from tests.images.busybox import find_busybox
from tests.images.compile import compile_server
from tests.images.system_packages import run_apt, run_package_tool
from tests.runner.parallel import ROOT

INSIDE_ENV = "MILL_TEST_DOCKER_DIR"
"""Set only for the process in the new namespaces."""
MACHINE_ADDRESS, PORT = "192.0.2.1", 8088
START_TIMEOUT_S, DEMO_TIMEOUT_S, REQUEST_INTERVAL_S = 120, 1800, 0.2
SET_UP_MACHINE = f"""
for path in /run /dev/shm; do
  while umount --lazy $path; do :; done  # with the mounts of other programs, which come and go
  mount -t tmpfs tmpfs $path
done
mount --make-rshared /
mkdir /run/upper /run/work
mount -t overlay etc -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
ip link set lo up
ip netns add visitor
ip link add eth0 type veth peer name eth0 netns visitor
ip address add {MACHINE_ADDRESS}/24 dev eth0
ip link set eth0 up
ip -n visitor address add 192.0.2.2/24 dev eth0
ip -n visitor link set eth0 up
"""
"""A visitor's requests pass Docker's firewall rules, unlike local ones. Docker writes to /etc."""
OBSERVATIONS = {
    "packages": "dpkg-query -W -f '${Package} ${Version} ${Status}\\n'",
    "units": "find /etc/systemd /etc/rc?.d /lib/systemd/system -printf '%p %l\\n' | sort",
    "firewall": "nft --stateless list ruleset; iptables -S; iptables -t nat -S",
    "network": "ip -br link; ip -4 route show table all; ip rule",
    "mounts": "cat /proc/self/mounts",
    # Read-only entries and the last process id are counters, not settings.
    "sysctls": "find /proc/sys -type f -perm -u=rw ! -name ns_last_pid | xargs grep -s '' | sort",
    "docker": "docker inspect -f '{{.State.Pid}} {{.State.StartedAt}}' site; docker images -q",
}


def run_shell(script: str) -> str:
    return run_package_tool("sh", "-ec", script)


def observe_machine() -> list[str]:
    return [
        f"{name}: {line}"
        for name, script in OBSERVATIONS.items()
        for line in run_shell(script).splitlines()
    ]


def request_page() -> str:
    """Request the published port from another machine, and return the failure or ""."""
    connection = http.client.HTTPConnection(MACHINE_ADDRESS, PORT, timeout=10)
    try:
        run_in_namespace(Path("/run/netns/visitor"), connection.connect)
        connection.request("GET", "/")
        body = connection.getresponse().read()
    except Exception as error:  # noqa: BLE001  # every failure counts
        return repr(error)
    finally:
        connection.close()
    return "" if body == b"docker\n" else repr(body)


@contextlib.contextmanager
def run_docker_site(directory: Path) -> Iterator[None]:
    """Run Docker, with a container that serves `PORT`."""
    config, image = directory / "daemon.json", directory / "image.tar"
    config.write_text(json.dumps({"data-root": str(directory / "data"), "log-level": "error"}))
    with tarfile.open(image, "w") as archive:
        archive.add(find_busybox(), "busybox")
    with subprocess.Popen(["dockerd", "--config-file", config]) as daemon:
        try:
            run_shell(f"timeout {START_TIMEOUT_S} sh -c 'until docker ps; do sleep 0.5; done'")
            run_shell(
                f"docker import {image} site; docker run -d --name site --stop-signal KILL "
                f"-p {PORT}:80 site /busybox sh -c 'echo docker >index.html; /busybox httpd -f'"
            )
            deadline = time.monotonic() + START_TIMEOUT_S
            while failure := request_page():
                assert time.monotonic() < deadline, failure
                time.sleep(REQUEST_INTERVAL_S)
            yield
        finally:
            daemon.terminate()


def run_demo_beside_docker(directory: Path) -> int:
    run_shell(SET_UP_MACHINE)
    with run_docker_site(directory):
        before, results = observe_machine(), []
        argv = ["timeout", "--foreground", str(DEMO_TIMEOUT_S), "make", "demo"]
        with subprocess.Popen(argv, cwd=ROOT) as demo:
            while demo.poll() is None:
                results.append(request_page())
                time.sleep(REQUEST_INTERVAL_S)
        results.append(request_page())
        changes = list(difflib.unified_diff(before, observe_machine(), n=0, lineterm=""))
    failures = list(filter(None, results))
    print(f"\nDocker's container: {len(failures)} of {len(results)} requests failed", *failures[:3])
    print("\n".join(changes) or f"unchanged: {', '.join(OBSERVATIONS)} ({len(before)} lines)")
    return int(bool(demo.returncode or failures or changes))


def main() -> int:
    # The namespace has no way out, so fill the demo's caches first.
    for download in (compile_server, postgres_image, shop_image, find_busybox):
        download()
    with tempfile.TemporaryDirectory(prefix="mill-docker-") as name:
        # Debian 13 has the client in a package of its own.
        run_apt(
            "apt-get",
            "download",
            "-q",
            r"?name(^docker\.io$)",
            "?name(^docker-cli$)",
            directory=Path(name),
        )
        for package in Path(name).glob("*.deb"):
            run_package_tool("dpkg-deb", "-x", str(package), name)
        env = {key: value for key, value in os.environ.items() if not key.startswith("DOCKER_")}
        env |= {"PATH": f"{name}/usr/sbin:{name}/usr/bin:{env['PATH']}", "DOCKER_CONFIG": name}
        argv = ["unshare", "--net", "--mount", sys.executable, "-m", __spec__.name]
        inside = subprocess.Popen(argv, env=env | {INSIDE_ENV: name})
        try:
            return inside.wait()
        finally:
            inside.wait()  # after Ctrl-C, Docker needs its files until it has stopped


if __name__ == "__main__":
    docker_dir = os.environ.get(INSIDE_ENV)
    sys.exit(run_demo_beside_docker(Path(docker_dir)) if docker_dir else main())
