"""Create a disk image of Debian 12 as providers deliver it, with AppArmor, ufw and Docker.

This test may write 1.5 GB and 27,000 files. Everything is downloaded and installed directly into
one file system that is no larger than that, so an installation that outgrows it fails.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from debian.build import DEPENDS

PACKAGES = (
    *("systemd-sysv", "dbus", "procps", "curl", "python3", "apparmor", "ufw", "docker.io"),
    *("firewalld", "docker-registry", "slirp4netns", "busybox-static"),
)
"""The packages that the test needs in addition to the kernel and mill's dependencies."""
DISK_BYTES = 1_500_000_000
DISK_INODES = 26_880
"""A multiple of 192, which mkfs.ext4 does not round up on a disk of this size."""


def create_disk_image(image: Path, architecture: str) -> None:
    """Create `image` with Debian, and write its kernel and initrd to `IMAGE.kernel` and
    `IMAGE.initrd`.
    """
    with image.open("wb") as file:
        file.truncate(DISK_BYTES)
    mkfs = ["mkfs.ext4", "-q", "-m0", "-b4096", "-I256", f"-N{DISK_INODES}", str(image)]
    subprocess.run(mkfs, check=True)
    assert _read_superblock(image)["Inode count"] <= DISK_INODES
    dependencies = [alternatives.split()[0] for alternatives in DEPENDS]
    packages = ",".join((*PACKAGES, *dependencies, f"linux-image-cloud-{architecture}"))
    _run_isolated("install_debian.sh", image, architecture, _find_debian_mirror(), packages)


def add_to_disk_image(image: Path, mill_package: Path, extra_files: Path) -> None:
    """Install a package of mill in `image`, and add the tree `extra_files`."""
    _run_isolated("add_to_debian.sh", image, mill_package, extra_files)


def _run_isolated(script: str, *arguments: str | Path) -> None:
    # The kernel removes the mounts and processes of these namespaces however the script ends.
    unshare = ["unshare", "--mount", "--pid", "--mount-proc", "--kill-child"]
    subprocess.run([*unshare, Path(__file__).with_name(script), *arguments], check=True)


def format_disk_usage(image: Path) -> str:
    """Describe the bytes and inodes in use on an image that is not mounted."""
    fields = _read_superblock(image)
    used_bytes = (fields["Block count"] - fields["Free blocks"]) * fields["Block size"]
    return (
        f"{used_bytes // 10**6} of {DISK_BYTES // 10**6} MB, "
        f"{fields['Inode count'] - fields['Free inodes']:,} of {fields['Inode count']:,} inodes"
    )


def _read_superblock(image: Path) -> dict[str, int]:
    output = subprocess.run(
        ["env", "LC_ALL=C", "dumpe2fs", "-h", image], capture_output=True, text=True, check=True
    ).stdout
    return {name: int(value) for name, value in re.findall(r"(?m)^(.+): +(\d+)$", output)}


def _find_debian_mirror() -> str:
    """Return the URL of this host's Debian mirror, or the default if apt has no package lists."""
    mirrors = subprocess.run(
        ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout.split()
    return mirrors[0] if mirrors else "http://deb.debian.org/debian"
