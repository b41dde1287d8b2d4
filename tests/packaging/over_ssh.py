"""Set up and upgrade servers from a laptop, with a real sshd, apt and systemd in namespaces.

`python -m tests.packaging.over_ssh MODE` has these modes:

- `setup` and `upgrade` are the soak's parts `ssh-setup` and `ssh-upgrade`.
- `serve` keeps one empty server up until Ctrl-C, to follow the tutorial by hand.

In each part, one server really unpacks the package. The others run its scripts, but mount its
files from a shared image, because three copies would exceed the 1 GB that a test may write.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from debian.build import build_package
from examples.demo.images import python_image
from reconciler.buildkitd.compiler import HOST_ARCHITECTURE
from reconciler.cli.ssh.packages import read_package
from reconciler.version import VERSION
from tests.docs.sections import read_blocks
from tests.images.compile import IMAGE_CACHE_DIR
from tests.machines.cluster import create_demo_registry
from tests.packaging.internet import (
    build_nginx_image,
    connect_to_package_registries,
    serve_internet,
)
from tests.runner.parallel import end_at_the_first_signal
from tests.upgrade.versions import LAST_RELEASE_COMMIT
from tests.vm.boxes import ROOT, SystemdBox, box_skip_reason
from tests.vm.mill import serve_images
from tests.vm.ssh_servers import (
    CLOSE_FIREWALL,
    SUDO_PASSWORD,
    Laptop,
    create_servers,
    cut_ssh_connections,
    read_until,
)

SHARE_FILES = """
cat >/var/shared/hook <<'END'
[ "$DPKG_HOOK_ACTION" != unpack ] || umount --lazy /usr/lib/mill 2>/dev/null
version=$(dpkg-query -W -f '${Version}' mill 2>/dev/null)
if [ "$DPKG_HOOK_ACTION" = configure ] && [ -f /var/shared/$version ]; then
  mkdir -p /mnt/$version /usr/lib/mill
  mount -o loop,ro /var/shared/$version /mnt/$version
  mount --bind /mnt/$version/usr/lib/mill /usr/lib/mill
fi
END
echo 'pre-invoke=sh /var/shared/hook' >/etc/dpkg/dpkg.cfg.d/shared-hook
echo 'path-exclude=/usr/lib/mill/*' >/etc/dpkg/dpkg.cfg.d/shared-files
"""
SERVICE = """
service "web" {
  image = "127.0.0.1:5000/web:v1"
  port = 3000; cpu = 0.1; memory = "64M"; replicas = 3
  health { path = "/health" }
  route "app.example.com" { }
}
"""
TUTORIAL = "docs/start/install.md#install-on-a-server"
LIST_CONTAINERS = "pgrep --parent $(pgrep -d , containerd-shim)"


def check_setup(directory: Path) -> None:
    """Go from three empty servers to a cluster that serves an app over HTTPS."""
    images = {"nginx:alpine": build_nginx_image()}
    with (
        create_servers(directory, 3) as (laptop, servers),
        serve_internet(directory, laptop, servers, images),
        connect_to_package_registries(laptop),
    ):
        first, second, third = servers
        first.run(f"{CLOSE_FIREWALL}; ip route add 172.31.0.0/16 via 10.99.0.254")  # as at AWS
        _create_cluster(laptop, first)
        (package,) = laptop.home.glob(".cache/mill/*.deb")
        share_package(package, [second, third])
        second.run(CLOSE_FIREWALL)
        _add_servers(laptop, third)
        assert _list_nodes(laptop, "address") == [f"10.99.0.{n}:4400" for n in (1, 2, 3)]
        assert _list_nodes(laptop, "status") == ["ready"] * 3

        laptop.run("mkdir site && echo Hello >site/index.html")
        laptop.run(f"set -e; cd site; {read_blocks(TUTORIAL, 'sh')[-1].text}")
        for number in (1, 2, 3):
            request = f"curl -fsS --connect-to ::198.51.100.{number}: https://site.example.com"
            assert (
                laptop.run(f"{request} --retry 60 --retry-delay 1 --retry-all-errors") == "Hello\n"
            )

        certificates = json.loads(laptop.run("mill certificates --json"))
        assert certificates["addresses"] == [f"198.51.100.{n}/32" for n in (1, 2, 3)]
        login = laptop.run("mill token create --name bob")
        laptop.run(f"export XDG_CONFIG_HOME=~/bob HOME=~/bob; {login} mill status")
        assert "all nodes run" in laptop.run("mill upgrade")
        for server in servers:
            assert server.run("apt-mark showhold") == "mill\n"
            server.run("test ! -e /var/tmp/mill-upload && /usr/bin/mill whoami")


def _create_cluster(laptop: Laptop, server: SystemdBox) -> None:
    """Lose the connection during the installation, and then answer the questions on a terminal."""
    with laptop.start("mill init --ssh root@198.51.100.1") as command:
        read_until(command, "Unpacking mill")
        cut_ssh_connections(server)
        read_until(command, "lost the SSH connection")
        assert command.wait() == 3
    output = laptop.run_on_terminal(
        "mill init --ssh ada@198.51.100.1",
        ("sudo password", "wrong"),
        ("sudo password", SUDO_PASSWORD),
        ("Apply them?", "y"),
        ("Email address", "ops@example.com"),
        ("Accept its terms", "y"),
    )
    assert "*.example.com  A  198.51.100.1" in output
    assert not re.search("building|uploading|cannot reach", output)
    assert json.loads(server.run("cat /var/lib/mill/node.json"))["prefix"]
    assert not server.run("dpkg --verify mill | grep /usr/lib/mill || true")


def _add_servers(laptop: Laptop, third: SystemdBox) -> None:
    with laptop.start("mill join --ssh root@198.51.100.2 --yes") as command:
        read_until(command, " MB")
        os.killpg(command.pid, signal.SIGINT)
        assert command.wait() == 130
    laptop.run("mill join --ssh root@198.51.100.2 --yes")

    lock = "f = open('/var/lib/apt/lists/lock', 'w'); fcntl.lockf(f, fcntl.LOCK_EX)"
    hold_lock = f"import fcntl, signal; {lock}; signal.pause()"
    third.run(f'systemd-run -q --unit apt-user /usr/bin/python3 -c "{hold_lock}"')
    with laptop.start("mill join --ssh root@198.51.100.3") as command:
        read_until(command, "waiting for another apt process")
        third.run("systemctl stop apt-user")
        read_until(command, "is ready")
        assert command.wait() == 0


def check_upgrade(directory: Path) -> None:
    """Upgrade three nodes from the last release under traffic, with interruptions."""
    old = build_last_release()
    new = directory / "mill.deb"
    build_package(HOST_ARCHITECTURE, new)
    with (
        create_servers(directory, 3) as (laptop, servers),
        serve_internet(directory, laptop, servers, {}),
    ):
        first, second, third = servers
        share_package(old, servers)
        _create_old_cluster(laptop, servers, old)
        share_package(new, [first, third])
        second.run("rm /etc/dpkg/dpkg.cfg.d/shared-files")
        containers = [server.run(LIST_CONTAINERS) for server in servers]
        upgrade = f"mill upgrade --yes --package {new}"

        assert "--ssh m1=USER@HOST" in laptop.run_unchecked(upgrade).stderr
        swapped = "--ssh m1=root@198.51.100.1 --ssh m2=root@198.51.100.3 --ssh m3=root@198.51.100.2"
        assert "is not node m2" in laptop.run_unchecked(f"{upgrade} {swapped}").stderr
        with _send_requests(laptop):
            options = " ".join(f"--ssh m{n}=root@198.51.100.{n}" for n in (1, 2, 3))
            with laptop.start(f"{upgrade} {options}") as command:
                read_until(command, "Unpacking mill")
                cut_ssh_connections(second)
                read_until(command, "the upgrade has stopped: m1 is ready with 0.")
                assert command.wait() == 3
            with laptop.start(upgrade) as command:
                read_until(command, f"installing mill {VERSION} on root@198.51.100.3")
                read_until(command, "Unpacking mill")
                os.killpg(command.pid, signal.SIGINT)
                assert command.wait() == 130
            output = laptop.run_on_terminal(upgrade.replace(" --yes", ""), ("Upgrade now?", "y"))
            assert re.findall(r"installing mill \S+ on (\S+)", output) == ["root@198.51.100.1"]
        assert _list_nodes(laptop, "version") == [VERSION] * 3
        assert _list_nodes(laptop, "status") == ["ready"] * 3
        assert [server.run(LIST_CONTAINERS) for server in servers] == containers
        assert not second.run("dpkg --verify mill | grep /usr/lib/mill || true")
        backups = list(laptop.home.glob(".config/mill/*.backup"))
        assert [path.stat().st_mode & 0o777 for path in backups] == [0o600] * 3
        for server in servers:
            assert server.run("apt-mark showhold") == "mill\n"


def _create_old_cluster(laptop: Laptop, servers: Sequence[SystemdBox], package: Path) -> None:
    """Set the cluster up by hand. The laptop reaches it through the manual's tunnel."""
    first = servers[0]
    for server in servers:
        shutil.copy(package, server.disk_dir / "var/old.deb")
        server.run("apt-get install -y /var/old.deb && apt-mark hold mill && rm /var/old.deb")
        create_demo_registry(server.disk_dir / "var/registry")
        serve_images(server)
    first.run("/usr/bin/mill init --start")
    for server in servers[1:]:
        join = re.findall(r"mill join .*", first.run("/usr/bin/mill token create --join"))[0]
        server.run(f"/usr/bin/{join} --advertise {server.address} --start")
    first.wait_until(lambda: first.run("/usr/bin/mill nodes").count(" ready ") == 3)
    first.run(f"echo '{SERVICE}' >app.mill && /usr/bin/mill deploy")
    token = first.run("/usr/bin/mill token create --role admin --quiet").strip()
    laptop.run("ssh -fN -L 14400:127.0.0.1:4400 root@198.51.100.1 >/dev/null 2>&1")
    context = f'addresses = ["127.0.0.1:14400"]\ntoken = "{token}"\n'
    (laptop.home / ".config/mill").mkdir(parents=True)
    (laptop.home / ".config/mill/contexts.toml").write_text(
        f'current = "c"\n[contexts.c]\n{context}'
    )


@contextlib.contextmanager
def _send_requests(laptop: Laptop) -> Iterator[None]:
    """Send requests to all three servers meanwhile, and assert that none fails."""
    addresses = " ".join(f"198.51.100.{number}" for number in (1, 2, 3))
    with laptop.start(
        f"env -C {ROOT} python -m tests.machines.steady requests {addresses}"
    ) as load:
        read_until(load, "begun")
        yield
        load.terminate()
        result = json.loads(load.stdout.read())
    print(result)
    assert result["sent"] > 1000
    assert result["failures"] == []


def _list_nodes(laptop: Laptop, field: str) -> list[str]:
    nodes = json.loads(subprocess.check_output(laptop.build_argv("mill nodes --json")))["nodes"]
    return [node[field] for node in nodes]


def share_package(package: Path, servers: Sequence[SystemdBox]) -> None:
    """Make dpkg on these servers mount the package's files from one image, and not unpack them."""
    version = read_package(package).version
    image = servers[0].disk_dir.with_name(f"{version}.squashfs")
    script = 'dpkg-deb --fsys-tarfile "$0" | mksquashfs - "$1" -tar -quiet -no-progress -comp lz4'
    subprocess.run(["sh", "-c", script, package, image], capture_output=True, check=True)
    for server in servers:
        (server.disk_dir / "var/shared").mkdir(exist_ok=True)
        (server.disk_dir / "var/shared" / version).hardlink_to(image)
        server.run(SHARE_FILES)


def build_last_release() -> Path:
    """Return the last release's package, which its own `make package` builds once."""
    package = IMAGE_CACHE_DIR / f"mill_{LAST_RELEASE_COMMIT}.deb"
    if not package.exists():
        with tempfile.TemporaryDirectory(prefix="mill-release-") as tree:
            script = 'git archive "$0" | tar -x -C "$1" && make -C "$1" package'
            subprocess.run(["sh", "-c", script, LAST_RELEASE_COMMIT, tree], cwd=ROOT, check=True)
            package.parent.mkdir(exist_ok=True)
            shutil.move(*Path(tree).glob("dist/*.deb"), package)
    return package


def serve_empty_server(directory: Path) -> None:
    """Keep one empty server up until Ctrl-C."""
    tutorial = (ROOT / "docs/start/first-app.md").read_text()
    images = {
        "nginx:alpine": build_nginx_image(),
        re.findall(r"(?m)^FROM (python:\S+)", tutorial)[0]: python_image(),
    }
    with (
        create_servers(directory, 1) as (laptop, servers),
        serve_internet(directory, laptop, servers, images),
        connect_to_package_registries(laptop),
    ):
        print(
            f"ready: root@198.51.100.1 is an empty server. Docker Hub has {' and '.join(images)}.\n"
            f"For a shell on the laptop, run: {laptop.home}/bin/on-laptop bash\n"
            f"To remove everything, press Ctrl-C, or run: kill {os.getpid()}",
            flush=True,
        )
        signal.pause()


def main(mode: str) -> int:
    """Run a mode and return 0, or return 3 if boxes cannot start on this host."""
    if box_skip_reason():
        print(f"no boxes: {box_skip_reason()}")
        return 3
    run = {"setup": check_setup, "upgrade": check_upgrade, "serve": serve_empty_server}[mode]
    with tempfile.TemporaryDirectory(prefix="mill-servers-", dir="/var/tmp") as directory:
        run(Path(directory))
    print("passed")
    return 0


if __name__ == "__main__":
    end_at_the_first_signal()
    try:
        sys.exit(main(*sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
