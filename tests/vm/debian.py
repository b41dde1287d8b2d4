"""Create a disk image with Debian 12, and install mill as on a server: `apt install ./mill_….deb`.

No test may write more than 1 GB or 20,000 files. Everything is downloaded and installed directly
into one file system that is smaller than that, so an installation that outgrows it fails.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from debian.build import DEPENDS

INSTALL_SCRIPT = Path(__file__).with_name("install_debian.sh")
PACKAGES = ("systemd-sysv", "dbus", "procps", "curl", "docker-registry", "python3")
"""The packages that the test needs in addition to the kernel and mill's dependencies."""
DISK_BYTES = 950_000_000
DISK_INODES = 19_968
"""A multiple of 128, which mkfs.ext4 does not round up on a disk of this size."""


def create_disk_image(
    image: Path, architecture: str, mill_package: Path, extra_files: Path
) -> None:
    """Create `image` with Debian, mill and the tree `extra_files`.

    The kernel and initrd are written to `IMAGE.kernel` and `IMAGE.initrd`.
    """
    with image.open("wb") as file:
        file.truncate(DISK_BYTES)
    mkfs = ["mkfs.ext4", "-q", "-m0", "-b4096", "-I256", f"-N{DISK_INODES}", str(image)]
    subprocess.run(mkfs, check=True)
    assert _read_superblock(image)["Inode count"] <= DISK_INODES
    dependencies = [alternatives.split()[0] for alternatives in DEPENDS]
    packages = ",".join((*PACKAGES, *dependencies, f"linux-image-cloud-{architecture}"))
    # The kernel removes the mounts and processes of these namespaces however the script ends.
    unshare = ["unshare", "--mount", "--pid", "--mount-proc", "--kill-child"]
    arguments = [str(image), architecture, _find_debian_mirror(), packages]
    subprocess.run([*unshare, INSTALL_SCRIPT, *arguments, mill_package, extra_files], check=True)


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
