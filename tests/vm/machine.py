"""Test mill's package in an emulated Debian 12 VM: `python -m tests.vm.machine [ARCHITECTURE]`.

Build the package first, with `make package`. The VM has its own kernel and cgroup v2. The test
covers limits, out of memory, a restart and a power cycle. It runs about 15 times slower than real
hardware, but its clock slows too, so nothing in it times out. A foreign architecture needs
qemu-user-static and arch-test to install Debian, and a cross gcc for the test server.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from reconciler.version import VERSION
from tests.images.compile import HOST_ARCH
from tests.machines.cluster import create_demo_registry
from tests.vm.boxes import ROOT
from tests.vm.debian import create_disk_image, format_disk_usage

EMULATORS = {
    "amd64": ("qemu-system-x86", "ttyS0", ("qemu-system-x86_64", "-cpu", "max")),
    "arm64": (
        "qemu-system-arm",
        "ttyAMA0",
        ("qemu-system-aarch64", "-machine", "virt", "-cpu", "neoverse-n1"),
    ),
}
"""For each architecture: the Debian package, the console device and the emulator command."""
REGISTRY_CONFIG = """\
version: 0.1
log: {level: error}
storage: {filesystem: {rootdirectory: /var/registry/blobs}}
http: {addr: "127.0.0.1:5000"}
"""
WEB_MANIFEST = """\
service "web" {
  image = "127.0.0.1:5000/web:v1"
  port = 3000; cpu = 0.25; cpu_max = 0.5; memory = "64M"; user = "1000"
  health { path = "/health"; interval = "30s"; timeout = "20s"; deadline = "10m" }
  route "app.example.com" { path = "/" }
}
"""
OOM_MANIFEST = """\
service "eat" { image = "127.0.0.1:5000/web:v1"; command = ["eat", "200"]; memory = "32M" }
"""
UNIT = """\
[Unit]
After=multi-user.target
[Service]
ExecStart=/bin/sh /root/machine.sh
[Install]
WantedBy=multi-user.target
"""
RUN_TIMEOUT_S = 3_600.0


def main() -> int:
    """Run the VM checks. Return 0 if all pass, 1 if any fails, and 3 if they cannot run here."""
    parser = argparse.ArgumentParser(prog="python -m tests.vm.machine", description=__doc__)
    parser.add_argument("architecture", nargs="?", choices=EMULATORS, default=HOST_ARCH)
    architecture = parser.parse_args().architecture
    mill_package = ROOT / "dist" / f"mill_{VERSION}_{architecture}.deb"
    if reason := _find_missing_requirement(architecture, mill_package):
        print(f"cannot run the virtual machine: {reason}", file=sys.stderr)
        return 3
    with tempfile.TemporaryDirectory(prefix="mill-machine-") as name:
        image, extra_files = Path(name, "disk"), Path(name, "files")
        started_at = time.monotonic()
        _write_test_files(extra_files, architecture)
        create_disk_image(image, architecture, mill_package, extra_files)
        _report_step("installed Debian and mill", started_at, image)
        facts: dict[str, str] = {}
        for step in ("first boot", "second boot"):
            started_at = time.monotonic()
            facts |= _boot(image, architecture)
            _report_step(step, started_at, image)
    for fact, value in facts.items():
        print(f"{fact:24} {value}")
    mismatches = _find_mismatches(facts)
    print("\n".join(mismatches) or "all checks in the virtual machine passed")
    return 1 if mismatches else 0


def _find_missing_requirement(architecture: str, mill_package: Path) -> str:
    package, _, (emulator, *_) = EMULATORS[architecture]
    if os.geteuid() != 0:
        return "mounting its disk requires root"
    if not all(map(shutil.which, (emulator, "mmdebstrap", "mkfs.ext4"))):
        return f"programs are missing: apt-get install {package} mmdebstrap e2fsprogs"
    if not mill_package.exists():
        return f"{mill_package} is missing: make package ARCH={architecture}"
    return ""


def _report_step(step: str, started_at: float, image: Path) -> None:
    print(f"{time.monotonic() - started_at:5.0f} s  {step}: {format_disk_usage(image)}", flush=True)


def _write_test_files(tree: Path, architecture: str) -> None:
    """Write the files that are added to the VM's root file system."""
    create_demo_registry(tree / "var/registry", architecture)
    for path, text in {
        "root/registry.yml": REGISTRY_CONFIG,
        "root/web.mill": WEB_MANIFEST,
        "root/eat.mill": OOM_MANIFEST,
        "root/machine.sh": Path(__file__).with_name("machine.sh").read_text(),
        "etc/fstab": "/dev/vda / ext4 defaults 0 1\n",
        "etc/hostname": "m1\n",
        "etc/systemd/system/vm-test.service": UNIT,
    }.items():
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        (tree / path).write_text(text)


def _boot(image: Path, architecture: str) -> dict[str, str]:
    """Boot the VM, wait until it powers off, and return the facts that it printed."""
    _, terminal, emulator = EMULATORS[architecture]
    console = image.with_name("console")
    console.unlink(missing_ok=True)
    # With icount the guest's clock follows its instruction count, so a busy host causes no
    # timeouts.
    result = subprocess.run(
        [
            *emulator,
            "-accel",
            "tcg,tb-size=512",
            "-icount",
            "shift=1",
            "-m",
            "2G",
            "-nodefaults",
            "-display",
            "none",
            "-serial",
            f"file:{console}",
            "-no-reboot",
            "-kernel",
            f"{image}.kernel",
            "-initrd",
            f"{image}.initrd",
            "-append",
            f"root=/dev/vda rw console={terminal} mitigations=off no_timer_check",
            "-drive",
            f"file={image},format=raw,if=virtio,cache=unsafe",
            "-device",
            "virtio-rng-pci",
        ],
        check=False,
        timeout=RUN_TIMEOUT_S,
    )
    output = console.read_text(errors="replace")
    assert result.returncode == 0, output[-3000:]
    facts = dict(re.findall(r"fact: ([\w.-]+)=(.*?)\r?$", output, re.MULTILINE))
    assert facts, output[-3000:]
    if "gave-up" in facts:
        print(output[-10_000:])
    return facts


def _find_mismatches(facts: dict[str, str]) -> list[str]:
    expected = {
        "init": "0",
        "deploy": "0",
        "answer": "200",
        "memory.max": "64000000",
        "memory.swap.max": "0",
        "cpu.max": "50000 100000",
        "after-reload": "64000000",
        "eat": "1",
        "after-restart": "1",
        "second-boot": "200",
        "sshd-before-containers": "-500 0",
    }
    timeouts = [f"timed out waiting for: {facts['gave-up']}"] if "gave-up" in facts else []
    return timeouts + [
        f"{fact} is {facts.get(fact)!r}, not {value!r}"
        for fact, value in expected.items()
        if not facts.get(fact, "nothing").startswith(value)
    ]


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as after Ctrl-C
    sys.exit(main())
