"""Soak test of `examples/unattended/`: the real Ansible sets up three machines over SSH, twice, and
the commands of the cloud-init file add a fourth. Run it with `make soak PARTS=ansible`.

The machines are boxes, since `--start` needs systemd. Each installs mill with the install script
and apt, from a signed repository. The package has the real control file, scripts and unit, but runs
this checkout: four full copies would exceed the 1 GB that a test may write.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import yaml

from debian.repository import POOL_DIR, write_repository
from debian.signing import create_trial_key
from debian.tools import ROOT
from reconciler.buildkitd.compiler import HOST_ARCHITECTURE
from tests.packaging.linked_package import build_linked_package
from tests.vm.boxes import SystemdBox, box_skip_reason, create_boxes
from tests.vm.mill import node_statuses

EXAMPLES = ROOT / "examples/unattended"
CONTROLLER_ADDRESS = "10.99.0.254"
URL = f"http://{CONTROLLER_ADDRESS}:8000"
PLAYBOOK_TIMEOUT_S = 1200
# A box shares the host's /usr, read-only, and so has all of mill's dependencies.
PREPARE_SCRIPT = """
set -e
mkdir -p /var/usr /var/usr-work /var/lib/dpkg/{info,updates} /var/lib/apt/lists /var/log/apt
mount -t overlay usr -o lowerdir=/usr,upperdir=/var/usr,workdir=/var/usr-work /usr
rm -rf /etc/apt/{sources.list,sources.list.d,apt.conf.d}
mkdir -p /run/sshd /etc/apt/apt.conf.d
ip route add default dev host0
ssh-keygen -q -t ed25519 -N '' -f /root/host-key
systemd-run -q --unit test-sshd /usr/sbin/sshd -D -f /dev/null -h /root/host-key \\
  -o AuthorizedKeysFile=/var/key.pub -o StrictModes=no -o 'Subsystem sftp internal-sftp'
"""


def main() -> int:
    """Run the test and return 0, or return 3 if boxes cannot start on this host."""
    if box_skip_reason():
        print(f"no boxes: {box_skip_reason()}")
        return 3
    os.umask(0o022)
    with (
        tempfile.TemporaryDirectory(prefix="mill-unattended-") as name,
        create_boxes(directory := Path(name), count=4) as boxes,
    ):
        write_linked_release(directory / "site", directory / "package")
        keygen = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key"]
        subprocess.run(keygen, check=True)
        with serve_release(boxes[0].hub, directory / "site"):
            for box in boxes[:3]:
                boot(box, directory / "key.pub")
            _check_playbook(boxes[:3], directory)
            boot(boxes[3], directory / "key.pub")
            _check_cloud_init_commands(boxes[0], boxes[3])
    print("passed")
    return 0


def write_linked_release(site: Path, staging_dir: Path) -> None:
    """Write a repository with a package for this host that runs the checkout."""
    build_linked_package(staging_dir, site / POOL_DIR / f"mill_0_{HOST_ARCHITECTURE}.deb")
    with create_trial_key() as key:
        write_repository(site, URL, key)


@contextlib.contextmanager
def serve_release(hub: str, site: Path) -> Iterator[None]:
    """Serve `site` at `URL` on the boxes' network."""
    address = ["ip", "-n", hub, "address", "add", f"{CONTROLLER_ADDRESS}/24", "dev", "br0"]
    subprocess.run(address, check=True)
    argv = [*_enter(hub), sys.executable, "-m", "http.server", "-d", site, "8000"]
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            yield
        finally:
            server.terminate()


def boot(box: SystemdBox, public_key: Path) -> None:
    """Boot a box with an SSH server, in which apt can install packages."""
    box.power_on()
    (box.disk_dir / "var/key.pub").write_bytes(public_key.read_bytes())
    (box.disk_dir / "var/lib/dpkg/status").write_bytes(Path("/var/lib/dpkg/status").read_bytes())
    box.run(PREPARE_SCRIPT)
    box.wait_until(lambda: box.run_unchecked(f"curl -fs {URL}/mill.asc").returncode == 0)
    box.wait_until(lambda: ":22 " in box.run("ss -ltn"))


def _check_playbook(boxes: Sequence[SystemdBox], directory: Path) -> None:
    inventory = (EXAMPLES / "inventory.ini").read_text()
    inventory = re.sub(r"203\.0\.113\.|10\.0\.0\.", "10.99.0.", inventory)
    (directory / "inventory.ini").write_text(inventory.replace("https://packages.example.com", URL))
    first, _, third = boxes

    assert _run_playbook(first.hub, directory) == {"node-1": 3, "node-2": 4, "node-3": 4}
    assert node_statuses(first) == {f"node-{number}": "ready" for number in (1, 2, 3)}
    for box in boxes:
        assert box.run("apt-mark showhold; systemctl is-enabled mill") == "mill\nenabled\n"
    state = _describe_machines(boxes)
    assert _run_playbook(first.hub, directory) == {"node-1": 0, "node-2": 0, "node-3": 0}
    assert _describe_machines(boxes) == state

    print("repeating it with a node that has joined but does not run", flush=True)
    third.run("systemctl disable -q --now mill")
    first.wait_until(lambda: node_statuses(first).get("node-3") == "down")
    assert _run_playbook(first.hub, directory) == {"node-1": 0, "node-2": 0, "node-3": 2}
    assert third.run("systemctl is-enabled mill") == "enabled\n"

    print("repeating it after the first machine has left the cluster", flush=True)
    first.run("mill leave --yes")
    assert _run_playbook(first.hub, directory) == {"node-1": 2, "node-2": 0, "node-3": 0}
    assert node_statuses(third) == {f"node-{number}": "ready" for number in (1, 2, 3)}


def _describe_machines(boxes: Sequence[SystemdBox]) -> list[object]:
    """Return the agents' process IDs, the nodes' configurations and the cluster's tokens."""
    tokens = json.loads(boxes[0].run("mill token list --json"))["tokens"]
    return [
        [token["id"] for token in tokens],
        *(box.run("systemctl show -p MainPID mill; cat /var/lib/mill/node.json") for box in boxes),
    ]


def _run_playbook(hub: str, directory: Path) -> dict[str, int]:
    """Run the playbook, and return the number of tasks that changed each host."""
    env = {
        "PATH": os.environ["PATH"],
        "HOME": str(directory),
        "LC_ALL": "C.UTF-8",
        "ANSIBLE_PIPELINING": "1",
        "ANSIBLE_PRIVATE_KEY_FILE": str(directory / "key"),
        "ANSIBLE_PYTHON_INTERPRETER": "/usr/bin/python3",
        "ANSIBLE_TIMEOUT": "60",
        "ANSIBLE_SSH_ARGS": "-F /dev/null -o StrictHostKeyChecking=accept-new "
        f"-o UserKnownHostsFile={directory}/known_hosts",
    }
    result = subprocess.run(
        [*_enter(hub), "ansible-playbook", "-i", "inventory.ini", EXAMPLES / "playbook.yml"],
        cwd=directory,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=PLAYBOOK_TIMEOUT_S,
        check=False,
    )
    print(result.stdout, flush=True)
    assert result.returncode == 0
    recap = re.findall(r"(?m)^(\S+) +: ok=\d+ +changed=(\d+)", result.stdout)
    return {host: int(changed) for host, changed in recap}


def _check_cloud_init_commands(first: SystemdBox, box: SystemdBox) -> None:
    """Run the file's commands twice as cloud-init does: with sh, and without HOME or a terminal."""
    created = first.run("mill token create --join --uses 1 --expires 15m --json")
    (script,) = yaml.safe_load((EXAMPLES / "cloud-init.yml").read_text())["runcmd"]
    script = (
        script.replace("https://packages.example.com", URL)
        .replace("10.0.0.1", first.address)
        .replace("JOIN_TOKEN", json.loads(created)["token"])
    )
    command = f"env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin sh -c {shlex.quote(script)}"
    assert "joined" in box.run(command)
    assert "is already node m4" in box.run(command)
    first.wait_until(lambda: node_statuses(box).get("m4") == "ready")


def _enter(hub: str) -> list[str]:
    return ["nsenter", f"--net=/run/netns/{hub}", "--"]


if __name__ == "__main__":
    sys.exit(main())
