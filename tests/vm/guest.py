"""An emulated machine with its own kernel, which runs shell commands that the test sends."""

from __future__ import annotations

import base64
import contextlib
import os
import select
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

EMULATORS = {
    # On newer models, programs use AVX and `rep movsb`, which are slow to emulate.
    "amd64": ("qemu-system-x86", "ttyS0", ("qemu-system-x86_64", "-cpu", "Westmere")),
    "arm64": (
        "qemu-system-arm",
        "ttyAMA0",
        ("qemu-system-aarch64", "-machine", "virt", "-cpu", "neoverse-n1"),
    ),
}
"""For each architecture: the Debian package, the console device and the emulator command."""
COMMAND_SERVER = """\
#!/bin/sh
# Reads one command per line from the test, and responds with its exit code and output, in base64.
exec 3<>"$(echo /dev/vport*p1)"
export HOME=/root
cd
echo ready >&3
while read -r line <&3; do
  sh -ec "$(echo "$line" | base64 -d)" </dev/null >/run/output 2>&1 3>&-
  echo "$? $(base64 -w0 /run/output)" >&3
done
"""
SPEED_OPTIONS = "mitigations=off init_on_alloc=0 norandmaps"
"""With fixed addresses, the emulator can reuse the code that it translated for a library."""
COMMAND_TIMEOUT_S = 3_600.0
"""On this host's clock. Timeouts within the guest use its own, which follows its instructions."""
WAIT_ATTEMPTS = 180


class Guest:
    """The running guest of a disk image. Its pipes and console log are next to the image."""

    def __init__(self, image: Path, emulator: subprocess.Popen[bytes] | None = None) -> None:
        self._image = image
        self._emulator = emulator

    def run_unchecked(self, command: str) -> tuple[int, str]:
        """Run a script with `sh -e` as root, and return its exit code and output."""
        with open(f"{self._image}.pipe.in", "r+b", buffering=0) as requests:
            requests.write(base64.b64encode(command.encode()) + b"\n")
        code, _, output = self.read_line().partition(" ")
        return int(code), base64.b64decode(output).decode(errors="replace").strip()

    def run(self, command: str) -> str:
        """Run a script, assert that it succeeds, and return its output."""
        code, output = self.run_unchecked(command)
        assert code == 0, f"{command}: exit code {code}\n{output}\n{self._read_journal()}"
        return output

    def succeeds(self, command: str) -> bool:
        return self.run_unchecked(command)[0] == 0

    def wait_until(self, command: str) -> None:
        """Repeat a command every second until it succeeds. Raises TimeoutError."""
        if not self.succeeds(
            f"for _ in $(seq {WAIT_ATTEMPTS}); do {command} && exit; sleep 1; done; exit 1"
        ):
            output = self.run_unchecked(command)[1]
            raise TimeoutError(f"{command} still fails: {output}\n{self._read_journal()}")

    def power_off(self) -> None:
        """Shut the guest down, and wait until the emulator exits."""
        assert self._emulator is not None
        self.run("systemd-run -q --on-active=1 --timer-property=AccuracySec=1 systemctl poweroff")
        assert self._emulator.wait(COMMAND_TIMEOUT_S) == 0

    def read_line(self) -> str:
        """Return the guest's next response. Raises TimeoutError if it exits or does not respond."""
        deadline, line = time.monotonic() + COMMAND_TIMEOUT_S, b""
        with open(f"{self._image}.pipe.out", "r+b", buffering=0) as responses:
            while not line.endswith(b"\n"):
                if select.select([responses], [], [], 1.0)[0]:
                    line += responses.read(1 << 16)
                elif time.monotonic() > deadline or (
                    self._emulator is not None and self._emulator.poll() is not None
                ):
                    console = Path(f"{self._image}.console").read_text(errors="replace")
                    raise TimeoutError(f"the guest does not respond\n{console[-3000:]}")
        return line.decode().removesuffix("\n")

    def _read_journal(self) -> str:
        return self.run_unchecked("journalctl -u mill -n 30 --no-pager")[1]


@contextlib.contextmanager
def boot(image: Path, architecture: str) -> Iterator[Guest]:
    """Boot a disk image, without a network device, and cut its power on exit."""
    _, terminal, program = EMULATORS[architecture]
    for end in ("in", "out"):
        Path(f"{image}.pipe.{end}").unlink(missing_ok=True)
        os.mkfifo(f"{image}.pipe.{end}")
    options = {
        "-accel": "tcg,tb-size=512",
        # The guest's clock follows its instruction count, so a busy host causes no timeouts.
        "-icount": "shift=1",
        "-m": "2G",
        "-display": "none",
        "-serial": f"file:{image}.console",
        "-kernel": f"{image}.kernel",
        "-initrd": f"{image}.initrd",
        "-append": f"root=/dev/vda rw console={terminal} no_timer_check {SPEED_OPTIONS}",
        "-drive": f"file={image},format=raw,if=virtio,cache=unsafe",
        "-chardev": f"pipe,id=test,path={image}.pipe",
    }
    devices = ("virtio-rng-pci", "virtio-serial-pci", "virtserialport,chardev=test")
    with subprocess.Popen(
        [
            *program,
            "-nodefaults",
            "-no-reboot",
            *(word for option in options.items() for word in option),
            *(word for device in devices for word in ("-device", device)),
        ]
    ) as emulator:
        try:
            guest = Guest(image, emulator)
            assert guest.read_line() == "ready"
            yield guest
        finally:
            emulator.kill()
