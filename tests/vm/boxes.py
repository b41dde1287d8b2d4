"""Boxes: machines with systemd, in namespaces of this one, that boot within seconds.

Each has a disk (a folder), an address in a network that only boxes are in, and a plug to pull. Its
programs are this machine's own, or those of a tree with another Debian in it.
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

ROOT = Path(__file__).resolve().parents[2]
BOOT = Path(__file__).with_name("boot.sh")
REBOOT = -signal.SIGHUP
"""How a namespace of processes tells of a reboot, see reboot(2)."""
WITHIN_S = 120.0


def missing() -> str:
    """Why no box can be started here; "" where one can."""
    if os.geteuid() != 0:
        return "boxes need root"
    if not Path("/lib/systemd/systemd").exists():
        return "systemd is not installed: apt-get install systemd"
    if not Path("/lib").is_symlink():
        return "this machine's /lib and /usr/lib are two folders"
    done = subprocess.run(["unshare", "-m", "-p", "-n", "-u", "-i", "-C", "--fork", "true"],
                          capture_output=True, text=True, check=False)
    return f"no namespaces here: {done.stderr.strip()}" if done.returncode else ""


@dataclass
class Box:
    """One machine. `folder` is its disk."""

    folder: Path
    name: str
    address: str
    hub: str
    checkout: Path = ROOT
    tree: Path | None = None
    _process: subprocess.Popen[bytes] | None = field(default=None, repr=False)
    _init: int = 0

    def on(self) -> None:
        """Boot; return once systemd has started what it starts. The box ends with the thread that
        this is called in."""
        self.folder.mkdir(parents=True, exist_ok=True)
        words = [str(BOOT), str(self.folder), self.name, self.address, str(self.checkout),
                 str(self.tree or "")]
        with (self.folder / "console").open("ab") as console:
            self._process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=console,
                                             stderr=console, start_new_session=True)
        self._init = self._first_process()
        link = self.name.rpartition("-")[2]
        for line in (f"link add {link} type veth peer name host0 netns {self._init}",
                     f"link set {link} master br0 up"):
            subprocess.run(["ip", "-n", self.hub, *line.split()], check=True)
        self.until(lambda: self.call("systemctl is-system-running").stdout.strip()
                   in ("running", "degraded"))

    def off(self) -> None:
        """Pull the plug: what it had written is what is left."""
        if self._process is not None and self._process.poll() is None:
            self._process.kill()
            self._process.wait()
        for group in (*Path("/sys/fs/cgroup").glob(f"*/{self.name}"),
                      Path("/sys/fs/cgroup") / self.name):
            deadline = time.monotonic() + WITHIN_S
            while group.exists() and time.monotonic() < deadline:
                subprocess.run(["find", str(group), "-depth", "-type", "d", "-exec", "rmdir", "{}",
                                ";"], capture_output=True, check=False)

    def reboot(self) -> None:
        """`systemctl reboot`, up to the next boot."""
        self.go_down()
        self.off()
        self.on()

    def go_down(self) -> None:
        """`systemctl reboot`, up to where the machine would start again."""
        assert self._process is not None
        self.call("systemctl reboot")
        assert self._process.wait(WITHIN_S) == REBOOT, self.said()

    def call(self, command: str) -> subprocess.CompletedProcess[str]:
        """A shell command on it, as root, to its end."""
        env = ["env", "-i", "HOME=/root", "LANG=C.UTF-8", "container=box",
               f"PATH={self.checkout}/.venv/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]
        words = ["nsenter", "-t", str(self._init), "-m", "-p", "-n", "-u", "-i", "-C",
                 "--root", "--wd", "--", *env, "bash", "-c", f"cd; {command}"]
        return subprocess.run(words, capture_output=True, text=True, check=False,
                              stdin=subprocess.DEVNULL, timeout=WITHIN_S)

    def run(self, command: str) -> str:
        """What it printed; it must have ended with 0."""
        done = self.call(command)
        assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def until(self, holds: Callable[[], bool], within_s: float = WITHIN_S) -> None:
        """Wait for a fact."""
        deadline = time.monotonic() + within_s
        while not holds():
            assert time.monotonic() < deadline, f"not within {within_s:g} s\n{self.said()}"
            time.sleep(0.1)

    def said(self) -> str:
        """The end of its console and of its journal."""
        console = (self.folder / "console").read_text(errors="replace")[-2000:]
        with contextlib.suppress(subprocess.SubprocessError, OSError):
            console += self.call("journalctl --no-pager -n 40").stdout
        return console

    def _first_process(self) -> int:
        """The box's own process 1, by its id here: the child of what made its namespaces."""
        assert self._process is not None
        pid = self._process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children")
        deadline = time.monotonic() + WITHIN_S
        while time.monotonic() < deadline:
            assert self._process.poll() is None, self.said()
            mine = os.readlink("/proc/self/ns/pid")
            for child in children.read_text().split():
                with contextlib.suppress(OSError):  # a step of the start has ended
                    if os.readlink(f"/proc/{child}/ns/pid") != mine:
                        return int(child)
            time.sleep(0.01)
        raise AssertionError(f"no namespaces were made\n{self.said()}")


@contextlib.contextmanager
def boxes(folder: Path, count: int = 1, tree: Path | None = None) -> Iterator[list[Box]]:
    """Boxes on one network, off; nothing of them is left at the end."""
    tag = f"mbox{secrets.token_hex(3)}"
    subprocess.run(["ip", "netns", "add", tag], check=True)
    made = [Box(folder / f"m{n}", f"{tag}-m{n}", f"10.99.0.{n}", tag, tree=tree)
            for n in range(1, count + 1)]
    try:
        for line in ("link set lo up", "link add br0 type bridge", "link set br0 up"):
            subprocess.run(["ip", "-n", tag, *line.split()], check=True)
        yield made
    finally:
        for box in made:
            box.off()
            shutil.rmtree(box.folder, ignore_errors=True)
        subprocess.run(["ip", "netns", "del", tag], check=False)
