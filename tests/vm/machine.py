"""Test mill's release on an emulated Debian 12 server: `python -m tests.vm.machine [ARCHITECTURE]`.

The VM has its own kernel with AppArmor and cgroup v2, and ufw and Docker are running. It starts
with an earlier release of mill; `server_checks` has the steps. It runs about 15 times slower than
real hardware, but its clock slows too, so nothing in it times out. A foreign architecture needs
qemu-user-static and arch-test to install Debian, and a cross gcc for the test server.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.images.build import push_image, server_image
from tests.images.compile import HOST_ARCH
from tests.images.registry import local_registry
from tests.vm import server_checks
from tests.vm.boxes import ROOT
from tests.vm.debian import add_to_disk_image, create_disk_image, format_disk_usage
from tests.vm.guest import COMMAND_SERVER, EMULATORS, boot

EARLIER_RELEASE = "6fceea7e"
REGISTRY_CONFIG = """\
version: 0.1
log: {level: error}
storage: {filesystem: {rootdirectory: /var/registry/blobs}}
http: {addr: "127.0.0.1:5000"}
"""
NETWORK_UNIT = """\
[Unit]
Before=network-online.target mill.service docker.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -e /root/network.sh
[Install]
WantedBy=multi-user.target
"""
TEST_UNIT = """\
[Unit]
After=multi-user.target
[Service]
ExecStart=/bin/sh /root/commands.sh
[Install]
WantedBy=multi-user.target
"""


def main() -> int:
    """Run the checks. Return 0 if all pass and 3 if they cannot run here; a failure raises."""
    parser = argparse.ArgumentParser(prog="python -m tests.vm.machine", description=__doc__)
    parser.add_argument("architecture", nargs="?", choices=EMULATORS, default=HOST_ARCH)
    architecture = parser.parse_args().architecture
    if reason := _find_missing_requirement(architecture):
        print(f"cannot run the virtual machine: {reason}", file=sys.stderr)
        return 3
    started_at = time.monotonic()

    def report(step: str) -> None:
        print(f"{time.monotonic() - started_at:5.0f} s  {step}", flush=True)

    with tempfile.TemporaryDirectory(prefix="mill-machine-") as name:
        image = Path(name, "disk")
        _prepare_image(image, architecture)
        report(f"installed Debian: {format_disk_usage(image)}")
        for checks in (
            server_checks.FIRST_BOOT,
            server_checks.SECOND_BOOT,
            server_checks.THIRD_BOOT,
        ):
            with boot(image, architecture) as guest:
                report("booted")
                for check in checks:
                    check(guest)
                    report(check.__name__.removeprefix("check_").replace("_", " "))
                if checks is server_checks.SECOND_BOOT:
                    # Commit the file system's journal, but not the content of the newest files.
                    guest.run("touch /root/cut; sync /root/cut")
                else:
                    guest.power_off()
            report(f"powered off: {format_disk_usage(image)}")
    print("all checks in the virtual machine passed")
    return 0


def _find_missing_requirement(architecture: str) -> str:
    package, _, (emulator, *_) = EMULATORS[architecture]
    if os.geteuid() != 0:
        return "mounting its disk requires root"
    if not all(map(shutil.which, (emulator, "mmdebstrap", "mkfs.ext4"))):
        return f"programs are missing: apt-get install {package} mmdebstrap e2fsprogs"
    has_commit = ["git", "cat-file", "-e", f"{EARLIER_RELEASE}^{{commit}}"]
    if subprocess.run(has_commit, cwd=ROOT, capture_output=True, check=False).returncode:
        return f"the commit {EARLIER_RELEASE} is missing: git fetch --unshallow"
    return ""


def _prepare_image(image: Path, architecture: str) -> None:
    """Install Debian while the two releases of mill are built, then add them to the image."""
    earlier, extra_files = image.with_name("earlier"), image.with_name("files")
    earlier.mkdir()
    (extra_files / "srv").mkdir(parents=True)
    script = f"""
        git archive {EARLIER_RELEASE} | tar -x -C "$2"
        (cd "$2" && "$1" -m debian.build {architecture})
        "$1" -m debian.release --architectures {architecture} --out "$3/srv/release"
    """
    with subprocess.Popen(
        ["sh", "-ec", script, "sh", sys.executable, earlier, extra_files], cwd=ROOT
    ) as builds:
        create_disk_image(image, architecture)
    assert builds.returncode == 0, "cannot build the packages"
    shutil.rmtree(extra_files / "srv/release/docs", ignore_errors=True)  # saves inodes
    write_test_files(extra_files, architecture)
    (package,) = earlier.glob("dist/*.deb")
    add_to_disk_image(image, package, extra_files)


def write_test_files(tree: Path, architecture: str) -> None:
    """Write the files that are added to the VM's root file system."""
    with local_registry(tree / "var/registry") as url:
        push_image(url, "web", "v1", server_image("v1", architecture, NAME="web"))
    for path, text in {
        "root/registry.yml": REGISTRY_CONFIG,
        "root/commands.sh": COMMAND_SERVER,
        "root/network.sh": Path(__file__).with_name("network.sh").read_text(),
        "srv/outside/index.html": "outside\n",
        "etc/fstab": "/dev/vda / ext4 defaults 0 1\n",
        "etc/hostname": "m1\n",
        "etc/hosts": "127.0.0.1 localhost m1\n",
        "etc/resolv.conf": "nameserver 10.99.0.2\n",
        "etc/ufw/ufw.conf": "ENABLED=yes\nLOGLEVEL=low\n",
        "etc/systemd/system/vm-network.service": NETWORK_UNIT,
        "etc/systemd/system/vm-test.service": TEST_UNIT,
        **{f"root/{name}": text for name, text in server_checks.FILES.items()},
    }.items():
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        (tree / path).write_text(text)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as after Ctrl-C
    sys.exit(main())
