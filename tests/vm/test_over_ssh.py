"""`mill init --ssh`, `mill join --ssh` and `mill upgrade`, with a real sshd, sudo and apt."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from reconciler.version import VERSION
from tests.packaging.linked_package import build_linked_package
from tests.vm.boxes import SystemdBox, box_skip_reason
from tests.vm.ssh_servers import CLOSE_FIREWALL, SUDO_PASSWORD, Laptop, create_servers

pytestmark = [
    pytest.mark.containers,
    pytest.mark.programs("ssh", "sshd", "sudo"),
    pytest.mark.timeout(600),
    pytest.mark.slow,
]

Lab = tuple[Laptop, Sequence[SystemdBox]]
CLOUD_REFUSAL = 'Please login as the user "ada" rather than the user "root".'
INIT = "mill init --package mill.deb --ssh root@198.51.100.1"
JOIN = "mill join --package mill.deb --ssh root@198.51.100.2"


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    if box_skip_reason():
        pytest.skip(box_skip_reason())
    with create_servers(tmp_path, 2) as (laptop, servers):
        build_linked_package(tmp_path / "new", laptop.home / "mill.deb")
        build_linked_package(tmp_path / "old", servers[1].disk_dir / "var/old.deb", "0.22.9")
        yield laptop, servers


def assert_fails(laptop: Laptop, script: str, code: int, message: str) -> str:
    result = laptop.run_unchecked(script)
    assert (result.returncode, message in result.stderr) == (code, True), result.stderr
    return result.stdout + result.stderr


def test_two_servers_are_set_up_and_upgraded_and_refusals_change_nothing(lab: Lab) -> None:
    """One test has all steps, because each needs the servers of the step before."""
    laptop, (first, second) = lab
    refuse_unusable_servers(laptop, first)
    create_cluster_behind_nat(laptop, first)
    add_second_server(laptop, second)
    upgrade_second_server(laptop, second)


def refuse_unusable_servers(laptop: Laptop, server: SystemdBox) -> None:
    server.run(f"echo {shlex.quote(CLOUD_REFUSAL)} >refusal")
    forced = shlex.quote('command="cat refusal; exit 142"')
    server.run(f"echo {forced} $(cat /var/key.pub) >/root/.ssh/authorized_keys")
    assert_fails(laptop, INIT, 3, CLOUD_REFUSAL)
    server.run("cp /var/key.pub /root/.ssh/authorized_keys")
    assert_fails(laptop, INIT.replace("root@", "ada@"), 1, "sudo: a password is required")

    server.run("mv /etc/os-release /etc/real; echo 'ID=ubuntu VERSION_ID=22.04' >/etc/os-release")
    assert_fails(laptop, "mill init --ssh root@198.51.100.1", 2, "it runs ubuntu 22.04")
    server.run("mv /etc/real /etc/os-release; install -d -o ada /var/tmp/mill-upload")
    assert_fails(laptop, INIT, 1, "another owner")
    server.run("rmdir /var/tmp/mill-upload; test ! -e /usr/bin/mill")
    assert not (laptop.home / ".cache").exists()
    assert not (laptop.home / ".config").exists()


def create_cluster_behind_nat(laptop: Laptop, server: SystemdBox) -> None:
    server.run("echo 'echo Welcome' >.bashrc; ip route add 172.31.0.0/16 via 10.99.0.254")
    server.run(CLOSE_FIREWALL)
    name = "a'; touch /run/injected; echo '$(touch /run/injected)"
    assert_fails(laptop, f"{INIT} --name {shlex.quote(name)}", 2, "invalid node name")
    server.run("test ! -e /run/injected && test ! -e /var/tmp/mill-upload")

    server.run("mill init --cidr auto --name first")  # as if the client had been interrupted here
    output = assert_fails(laptop, f"{INIT} --email ops@example.com", 0, "open TCP port 4400")
    assert "sudo mill doctor --fix" in output
    assert "--email=ops@example.com --public-ip=198.51.100.1 --agree-tos" in output
    assert "*.example.com  A  198.51.100.1" in output
    assert "uploading" not in output

    result = json.loads(laptop.run(f"{INIT} --yes --json"))
    assert (result["address"], result["reachable"]) == ("https://198.51.100.1:4400", True)
    assert len(json.loads(laptop.run("mill token list --json"))["tokens"]) == 2
    assert "admin" in laptop.run("mill whoami")
    assert "admin" in server.run("mill whoami")
    teammate = "export HOME=~/bob"
    laptop.run(f"line=$(mill token create --name bob); {teammate}; $line && mill nodes")
    assert_fails(laptop, f"export HOME=~/eve; {INIT}", 6, "already node first of another cluster")


def add_second_server(laptop: Laptop, server: SystemdBox) -> None:
    server.run("mill init")
    assert_fails(laptop, "mill join --ssh root@198.51.100.2", 6, "of another cluster")
    server.run("rm -r /var/lib/mill /root/.config")

    laptop.run_on_terminal(JOIN.replace("root@", "ada@"), ("sudo password", SUDO_PASSWORD))
    nodes = json.loads(laptop.run("mill nodes --json"))["nodes"]
    assert [(node["address"], node["status"]) for node in nodes] == [
        ("10.99.0.1:4400", "ready"),
        ("10.99.0.2:4400", "ready"),
    ]
    assert json.loads(laptop.run(f"{JOIN} --json"))["node"] == "m2"
    assert "join" not in laptop.run("mill token list")
    assert server.run("apt-mark showhold") == "mill\n"
    journal = server.run("journalctl --no-pager")
    assert "COMMAND=" in journal
    assert SUDO_PASSWORD not in journal
    assert "mill-join." not in journal


def upgrade_second_server(laptop: Laptop, server: SystemdBox) -> None:
    upgrade = "mill upgrade --package mill.deb"
    server.run("dpkg -i /var/old.deb")
    server.wait_until(lambda: "0.22.9" in server.run_unchecked("mill nodes").stdout)
    assert_fails(laptop, f"{upgrade} --yes --ssh m2=root@198.51.100.1", 6, "is not node m2")
    assert "reference/upgrading.md" in assert_fails(laptop, upgrade, 6, "add --yes")
    assert "nothing was changed" in laptop.run(f"{upgrade} --dry-run")
    assert not list(laptop.home.glob(".config/mill/*.backup"))

    server.run("echo 'DPkg::Pre-Invoke { \"echo the disk is full; false\"; };' >/etc/apt/apt.conf")
    output = assert_fails(laptop, f"{upgrade} --yes", 1, "Pre-Invoke")
    assert f"first is ready with {VERSION}, m2 is ready with 0.22.9" in output
    server.run("rm /etc/apt/apt.conf")

    result = json.loads(laptop.run(f"{upgrade} --yes --json"))
    assert result["nodes"] == ["m2"]
    assert Path(result["backup"]).stat().st_mode & 0o777 == 0o600
    assert "0.22.9" not in laptop.run("mill nodes")
    assert json.loads(laptop.run(f"{upgrade} --json"))["nodes"] == []
