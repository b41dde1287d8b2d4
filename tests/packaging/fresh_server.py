"""Run the README's `make demo` and `make test` on a minimal Debian, as on a new server.

`python -m tests.packaging.fresh_server [SUITE…]` installs each release into a temporary directory,
which takes up to 6 GB, and clones HEAD into it. The commands run with that directory as their root
and a tmpfs at /run. The kernel and the cgroups are this machine's.
"""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.runner.parallel import ROOT, end_at_the_first_signal
from tests.runner.soak import run_part

SUITES = ("bookworm", "trixie")
TARGETS = ("demo", "demo", "demo", "test")
"""The demo is repeated, because a race may show in only some of its runs."""
BASE_PACKAGES = "ca-certificates,git,make,python3"
"""What a user installs to get a checkout and run `make`."""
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
  PIP_CERT=/etc/ssl/certs/ca-certificates.crt make -C /root/mill --no-print-directory "$2"
"""
"""runc does not work in a chroot, so this replaces the root of a new mount namespace."""


def find_debian_mirror() -> list[str]:
    """Return this machine's Debian mirror, or nothing to use debootstrap's default."""
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    return subprocess.check_output(query, text=True).split()[:1]


def install_minimal_debian(suite: str, root: Path) -> None:
    """Install a Debian release into `root`, with this machine's network settings and a clone."""
    options = ["--variant=minbase", f"--include={BASE_PACKAGES}"]
    subprocess.run(["debootstrap", *options, suite, root, *find_debian_mirror()], check=True)
    for name in HOST_SETTINGS:
        if Path("/", name).exists():
            shutil.copyfile(Path("/", name), root / name)
    shutil.copytree(Path("/", LOCAL_CA_DIR), root / LOCAL_CA_DIR, dirs_exist_ok=True)
    subprocess.run(["chroot", root, "update-ca-certificates"], check=True)
    service_policy = root / "usr/sbin/policy-rc.d"
    service_policy.write_text("#!/bin/sh\nexit 101\n")  # packages must start no service
    service_policy.chmod(0o755)
    subprocess.run(["git", "clone", "--quiet", ROOT, root / "root/mill"], check=True)


def main(suites: list[str]) -> int:
    """Run both commands on each release, print the results, and return the exit code."""
    results = []
    for suite in suites:
        with tempfile.TemporaryDirectory(prefix="mill-fresh-", dir="/var/tmp") as directory:
            root = Path(directory, suite)
            install_minimal_debian(suite, root)
            script = Path(directory, "enter-root")
            script.write_text(ENTER_ROOT_SCRIPT)
            enter = ["unshare", "--mount", "--propagation=private", "bash", "-e", str(script)]
            for target in TARGETS:
                result = run_part([[*enter, str(root), target]])
                if result == "interrupted":
                    raise KeyboardInterrupt
                results.append((f"{suite}: make {target}", result))
    for name, result in results:
        print(f"{name}: {result}")
    return int(any(result != "passed" for _, result in results))


if __name__ == "__main__":
    end_at_the_first_signal()
    try:
        sys.exit(main(sys.argv[1:] or list(SUITES)))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
