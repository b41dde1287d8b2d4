"""Boxes: systemd machines that run in namespaces on this host and boot within seconds.

Each has a directory as its disk and an address on a network shared only by boxes, and can be
powered off. Its programs come from this host or from another Debian root tree.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.requirements import privilege_skip_reason

ROOT = Path(__file__).resolve().parents[2]
BOOT_SCRIPT = Path(__file__).with_name("boot.sh")
REBOOT_EXIT_CODE = -signal.SIGHUP
"""The exit status by which a PID namespace signals a reboot; see reboot(2)."""
TIMEOUT_S = 120.0


def box_skip_reason() -> str:
    """Return the reason boxes cannot start on this host, or "" if they can."""
    if reason := privilege_skip_reason():
        return reason
    if not Path("/lib/systemd/systemd").exists():
        return "systemd is not installed: apt-get install systemd"
    if not Path("/lib").is_symlink():
        return "this machine's /lib and /usr/lib are two folders"
    result = subprocess.run(
        ["unshare", "-m", "-p", "-n", "-u", "-i", "-C", "--fork", "true"],
        capture_output=True,
        text=True,
        check=False,
    )
    return f"no namespaces here: {result.stderr.strip()}" if result.returncode else ""


@dataclass
class SystemdBox:
    """A systemd machine that runs in namespaces, with `disk_dir` as its disk."""

    disk_dir: Path
    name: str
    address: str
    hub: str
    checkout: Path = ROOT
    tree: Path | None = None
    _process: subprocess.Popen[bytes] | None = field(default=None, repr=False)
    _init_pid: int = 0

    def power_on(self) -> None:
        """Boot the box and wait until systemd has started. The box dies when the calling thread
        exits.
        """
        self.disk_dir.mkdir(parents=True, exist_ok=True)
        argv = [
            str(BOOT_SCRIPT),
            str(self.disk_dir),
            self.name,
            self.address,
            str(self.checkout),
            str(self.tree or ""),
        ]
        with (self.disk_dir / "console").open("ab") as console:
            self._process = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )
        self._init_pid = self._find_init_pid()
        link = self.name.rpartition("-")[2]
        # The kernel removes the previous boot's link some time after its last process has ended.
        subprocess.run(
            ["ip", "-n", self.hub, "link", "del", link], capture_output=True, check=False
        )
        for line in (
            f"link add {link} type veth peer name host0 netns {self._init_pid}",
            f"link set {link} master br0 up",
        ):
            subprocess.run(["ip", "-n", self.hub, *line.split()], check=True)
        self.wait_until(
            lambda: (
                self.run_unchecked("systemctl is-system-running").stdout.strip()
                in ("running", "degraded")
            )
        )

    def power_off(self) -> None:
        """Kill the box without a shutdown, as in a power cut."""
        if self._process is not None and self._process.poll() is None:
            self._process.kill()
            self._process.wait()
        for group in (
            *Path("/sys/fs/cgroup").glob(f"*/{self.name}"),
            Path("/sys/fs/cgroup") / self.name,
        ):
            deadline = time.monotonic() + TIMEOUT_S
            while group.exists() and time.monotonic() < deadline:
                subprocess.run(
                    ["find", str(group), "-depth", "-type", "d", "-exec", "rmdir", "{}", ";"],
                    capture_output=True,
                    check=False,
                )

    def reboot(self) -> None:
        """Run `systemctl reboot` and wait until the box has booted again."""
        self.shut_down_for_reboot()
        self.power_off()
        self.power_on()

    def shut_down_for_reboot(self) -> None:
        """Run `systemctl reboot` and wait for the shutdown, without booting again."""
        assert self._process is not None
        self.run_unchecked("systemctl reboot")
        assert self._process.wait(TIMEOUT_S) == REBOOT_EXIT_CODE, self.recent_logs()

    def run_unchecked(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a shell command in the box as root and return the result, whatever its exit code."""
        env = [
            "env",
            "-i",
            "HOME=/root",
            "LANG=C.UTF-8",
            "container=box",
            f"PATH={self.checkout}/.venv/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        ]
        argv = [
            "nsenter",
            "-t",
            str(self._init_pid),
            "-m",
            "-p",
            "-n",
            "-u",
            "-i",
            "-C",
            "--root",
            "--wd",
            "--",
            *env,
            "bash",
            "-c",
            f"cd; {command}",
        ]
        return subprocess.run(
            argv,
            capture_output=True,
            text=True,
            check=False,
            stdin=subprocess.DEVNULL,
            timeout=TIMEOUT_S,
        )

    def run(self, command: str) -> str:
        """Run a shell command in the box, assert that it succeeds, and return its stdout."""
        result = self.run_unchecked(command)
        assert result.returncode == 0, (
            f"{command}: {result.returncode}\n{result.stdout}{result.stderr}"
        )
        return result.stdout

    def wait_until(self, condition: Callable[[], bool], timeout_s: float = TIMEOUT_S) -> None:
        """Wait until `condition` is true."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            assert time.monotonic() < deadline, f"not within {timeout_s:g} s\n{self.recent_logs()}"
            time.sleep(0.1)

    def recent_logs(self) -> str:
        """Return the end of the box's console output and journal."""
        console = (self.disk_dir / "console").read_text(errors="replace")[-2000:]
        with contextlib.suppress(subprocess.SubprocessError, OSError):
            console += self.run_unchecked("journalctl --no-pager -n 40").stdout
        return console

    def _find_init_pid(self) -> int:
        """Return the host PID of the box's init, a child of the process that created its
        namespaces.
        """
        assert self._process is not None
        pid = self._process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children")
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            assert self._process.poll() is None, self.recent_logs()
            host_pid_namespace = os.readlink("/proc/self/ns/pid")
            for child in children.read_text().split():
                with contextlib.suppress(OSError):  # a short-lived boot step has exited
                    if os.readlink(f"/proc/{child}/ns/pid") != host_pid_namespace:
                        return int(child)
            time.sleep(0.01)
        raise AssertionError(f"no namespaces were made\n{self.recent_logs()}")


@contextlib.contextmanager
def create_boxes(
    directory: Path, count: int = 1, tree: Path | None = None
) -> Iterator[list[SystemdBox]]:
    """Yield powered-off boxes on one network, and remove them completely on exit."""
    tag = f"mbox{secrets.token_hex(3)}"
    subprocess.run(["ip", "netns", "add", tag], check=True)
    machines = [
        SystemdBox(directory / f"m{n}", f"{tag}-m{n}", f"10.99.0.{n}", tag, tree=tree)
        for n in range(1, count + 1)
    ]
    try:
        for line in ("link set lo up", "link add br0 type bridge", "link set br0 up"):
            subprocess.run(["ip", "-n", tag, *line.split()], check=True)
        yield machines
    finally:
        for box in machines:
            box.power_off()
            shutil.rmtree(box.disk_dir, ignore_errors=True)
        subprocess.run(["ip", "netns", "del", tag], check=False)
