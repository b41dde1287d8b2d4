"""Run the README's `make demo` and `make test` on a minimal Debian, as on a new server.

`python -m tests.packaging.fresh_server [SUITE…]` installs each release into a temporary directory,
which takes up to 6 GB, and clones HEAD into it. The commands run with that directory as their root
and a tmpfs at /run. The kernel and the cgroups are this machine's.

The suite `testing` meets the next release's programs early. It installs the package, and runs
`mill init`, a deploy and a request in a network namespace of its own.
"""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from debian.build import build_package
from reconciler.buildkitd.compiler import HOST_ARCHITECTURE
from tests.machines.cluster import create_demo_registry
from tests.runner.parallel import ROOT, end_at_the_first_signal
from tests.runner.soak import DEBIAN_SUITES, run_part

TARGETS = ("demo", "demo", "demo", "test")
"""The demo is repeated, because a race may show in only some of its runs."""
BASE_PACKAGES = "ca-certificates,git,make"
"""What a user installs to get a checkout and run `make`."""
NODE_PACKAGES = (
    "ca-certificates,containerd,runc,nftables,iproute2,wireguard-tools,wireguard-go,"
    "mount,tini,curl,docker-registry"
)
UNUSED_DIRECTORIES = ("doc", "info", "locale", "man", "zoneinfo")
HOST_SETTINGS = ("etc/hosts", "etc/resolv.conf", "etc/pip.conf")
LOCAL_CA_DIR = "usr/local/share/ca-certificates"
ENTER_ROOT_SCRIPT = """
mount --bind "$1" "$1"
cd "$1"
mount --rbind /dev dev; mount --rbind /proc proc; mount --rbind /sys sys
mount -t tmpfs tmpfs run
pivot_root . mnt
hash -r
umount --lazy /mnt
mount --make-rshared /
exec env -i HOME=/root LANG=C.UTF-8 PATH=/usr/sbin:/usr/bin:/sbin:/bin \\
  PIP_CERT=/etc/ssl/certs/ca-certificates.crt sh -ec "$2"
"""
"""runc does not work in a chroot, so this replaces the root of a new mount namespace."""
INSTALL_SCRIPT = "dpkg --install --force-depends /root/mill.deb"
"""The first deploy needs only `NODE_PACKAGES`."""
FIRST_DEPLOY_SCRIPT = """
nft --version; ip -Version; containerd --version; runc --version
ip link set lo up
ip link add eth0 up type veth peer name other
ip link set other up
ip address add 192.0.2.1/24 dev eth0
cat >/root/app.mill <<MANIFEST
service "web" {{
  image = "{registry}/web:v1"; port = 3000; network = "shop"
  route "app.example.com" {{ }}
}}
MANIFEST
docker-registry serve {images}/config.yml >/dev/null 2>&1 &
registry=$!
mill init --data {data} --name node-1 --advertise 192.0.2.1 </dev/null
mill agent --data {data} >/root/agent.log 2>&1 &
agent=$!
trap 'set +e; kill $registry $agent; wait; grep -v level=info /root/agent.log
  mill leave --force --yes --data {data}' EXIT
trap 'exit 130' INT TERM
timeout 300 sh -c "until mill nodes | grep ' ready'; do kill -0 $agent || exit; sleep 1; done"
mill deploy /root/app.mill
curl --fail --silent --show-error --max-time 60 --header 'Host: app.example.com' http://192.0.2.1/
mill status --check
"""
"""The data directory's name is unique, because it determines the names of the node's cgroups."""


def find_debian_mirror() -> list[str]:
    """Return this machine's Debian mirror, or nothing to use debootstrap's default."""
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    return subprocess.check_output(query, text=True).split()[:1]


def list_mirror_options() -> list[str]:
    """Return this machine's apt settings that check the dates of Release files.

    A mirror that serves an old snapshot works only if those checks are off.
    """
    query = ["apt-config", "dump", "Acquire::Check-Valid-Until", "Acquire::Check-Date"]
    return subprocess.check_output(query, text=True).splitlines()


def install_minimal_debian(suite: str, root: Path) -> None:
    """Install a Debian release into `root`, with this machine's network settings and a clone."""
    options = ["--variant=minbase", f"--include={BASE_PACKAGES}"]
    subprocess.run(["debootstrap", *options, suite, root, *find_debian_mirror()], check=True)
    copy_network_settings(root)
    service_policy = root / "usr/sbin/policy-rc.d"
    service_policy.write_text("#!/bin/sh\nexit 101\n")  # packages must start no service
    service_policy.chmod(0o755)
    subprocess.run(["git", "clone", "--quiet", ROOT, root / "root/mill"], check=True)


def install_node_system(suite: str, root: Path) -> None:
    """Install a Debian release with a node's packages into `root`, and add mill's package."""
    options = ["--variant=apt", f"--include={NODE_PACKAGES}"]
    options += [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in UNUSED_DIRECTORIES]
    options += [f"--aptopt={option}" for option in list_mirror_options()]
    subprocess.run(["mmdebstrap", *options, suite, root, *find_debian_mirror()], check=True)
    copy_network_settings(root)
    build_package(HOST_ARCHITECTURE, root / "root/mill.deb")


def copy_network_settings(root: Path) -> None:
    for name in HOST_SETTINGS:
        if Path("/", name).exists():
            shutil.copyfile(Path("/", name), root / name)
    shutil.copytree(Path("/", LOCAL_CA_DIR), root / LOCAL_CA_DIR, dirs_exist_ok=True)
    subprocess.run(["chroot", root, "update-ca-certificates"], check=True)


def run_in_root(root: Path, script: str, *unshare_options: str) -> str:
    """Run a shell script with `root` as its root directory, and return the result."""
    enter_script = root.with_name("enter-root")
    enter_script.write_text(ENTER_ROOT_SCRIPT)
    enter = ["unshare", "--mount", "--propagation=private", *unshare_options]
    result = run_part([[*enter, "bash", "-e", str(enter_script), str(root), script]])
    if result == "interrupted":
        raise KeyboardInterrupt
    return result


def run_make_targets(suite: str, root: Path) -> Iterator[tuple[str, str]]:
    install_minimal_debian(suite, root)
    for target in TARGETS:
        script = f"exec make -C /root/mill --no-print-directory {target}"
        yield f"make {target}", run_in_root(root, script)


def run_first_deploy(suite: str, root: Path) -> Iterator[tuple[str, str]]:
    install_node_system(suite, root)
    yield "dpkg --install", run_in_root(root, INSTALL_SCRIPT)
    images = root.with_name("images")
    images.mkdir()
    config = (create_demo_registry(images) / "config.yml").read_text()
    shutil.copytree(images, root / images.relative_to("/"))
    registry = re.findall(r'addr: "(.*)"', config)[0]
    script = FIRST_DEPLOY_SCRIPT.format(
        registry=registry, images=images, data=root.with_name("data")
    )
    yield "mill init, a deploy and a request", run_in_root(root, script, "--net")


def main(suites: list[str]) -> int:
    """Run the commands on each release, print the results, and return the exit code."""
    results = []
    for suite in suites:
        run_steps = run_first_deploy if suite == "testing" else run_make_targets
        with tempfile.TemporaryDirectory(prefix="mill-fresh-", dir="/var/tmp") as directory:
            steps = run_steps(suite, Path(directory, suite))
            results += [(f"{suite}: {name}", result) for name, result in steps]
    for name, result in results:
        print(f"{name}: {result}")
    return int(any(result != "passed" for _, result in results))


if __name__ == "__main__":
    end_at_the_first_signal()
    try:
        sys.exit(main(sys.argv[1:] or list(DEBIAN_SUITES)))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
