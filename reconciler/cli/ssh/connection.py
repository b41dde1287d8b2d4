"""Run shell scripts as root on a server, through the user's own `ssh` and over one connection.

Scripts travel on standard input, with every value and token in them. The command lines of `ssh`
are constant, so the user's login shell reads no value, and no process list shows one.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from ipaddress import IPv4Address
from typing import NamedTuple

import click

from reconciler.errors import Malformed, MillError, Unavailable

SSH_FAILURE_CODE = 255
MAX_PASSWORD_ATTEMPTS = 3
MAX_QUOTED_LINES = 5
REPEAT_HINT = "run the same command again to finish"
_START_MARKER = "mill: output starts"
"""Separates a script's output from whatever the login shell prints."""
_PREAMBLE = f"""\
export PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C.UTF-8
umask 022; cd /; echo; echo {_START_MARKER}
"""
_OPTIONS = ("-T", "-oRemoteCommand=none", "-oClearAllForwardings=yes")
"""These undo settings that a user's configuration makes for interactive logins."""
_DESTINATION_RE = re.compile(
    r"(ssh://)?(\w[\w.@+-]*@)?(\w[\w.+-]*|\[[0-9a-f:.]+\]|[0-9a-f]*:[0-9a-f:.]*:[0-9a-f.]*)(:\d+)?",
    re.IGNORECASE,
)


class ScriptResult(NamedTuple):
    """The exit code and the output of a script on a server."""

    code: int
    stdout: str
    stderr: str


def parse_destination(text: str) -> str:
    """Return a destination as ssh accepts it. Raises Malformed for text that ssh, or the shell of
    a `ProxyCommand`, could read as anything else.
    """
    match = _DESTINATION_RE.fullmatch(text.strip())
    if match is None:
        raise Malformed(
            f"invalid SSH destination {text[:80]!r}",
            hint="use USER@HOST, USER@HOST:PORT or a Host of ~/.ssh/config, which can also name "
            "a key or a jump host",
        )
    needs_scheme = not match[1] and (match[4] or "[" in match[3])
    return f"ssh://{match[0]}" if needs_scheme else match[0]


def quote_last_lines(text: str) -> str:
    """Return the end of another program's output on one line, for an error message."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return "; ".join(lines[-MAX_QUOTED_LINES:])


class SshConnection:
    """An open connection to a server. `connect` creates it."""

    def __init__(self, destination: str, control_path: str) -> None:
        self.destination = destination
        # If the connection is lost, the proxy command keeps ssh from opening another.
        self._argv = ["ssh", *_OPTIONS, "-S", control_path, "-oControlMaster=no"]
        self._argv += ["-oProxyCommand=false", "--", destination]
        self._sudo = ""
        self._password_line = b""

    def run(self, script: str, on_line: Callable[[str], None] = lambda _: None) -> ScriptResult:
        """Run a script, and pass each line of its output to `on_line` as it arrives."""
        # The shell reads the whole group first, so it never runs half of a script.
        text = f"{{\n{_PREAMBLE}{script}\n}} </dev/null\n"
        return self._run_command("sh", [text.encode()], on_line)

    def run_checked(self, action: str, script: str) -> str:
        """Run a script and return its output. Raises MillError if it fails."""
        return self._check(action, self.run(script)).stdout

    def write_file(self, path: str, chunks: Iterable[bytes]) -> None:
        """Write a file on the server. `path` is part of a command line, so it must be constant."""
        self._check(f"write {path}", self._run_command(f"sh -c 'umask 022; cat >{path}'", chunks))

    def become_root(self) -> None:
        """Run all later scripts with sudo, unless the user is root. Ask for a password if sudo
        needs one. Raises MillError if sudo refuses.
        """
        if self.run_checked("run a shell", "id -u").strip() == "0":
            return
        self._sudo = "sudo -n -H "
        result = self.run("true")
        can_prompt = result.code == 1 and sys.stdin.isatty()
        for _ in range(MAX_PASSWORD_ATTEMPTS if can_prompt else 0):
            password = click.prompt(
                f"  sudo password for {self.destination}", hide_input=True, err=True
            )
            # With -k, sudo always consumes the password, which the shell must never read.
            self._sudo = "sudo -k -S -p '' -H "
            self._password_line = f"{password}\n".encode()
            result = self._run_command("sh", ())
            if not result.code:
                break
            click.echo("  sudo has refused", err=True)
        if result.code:
            raise MillError(
                f"cannot become root on {self.destination}: {quote_last_lines(result.stderr)}",
                hint="connect as root, or as a user who may run sudo; a password needs a terminal",
            )

    def resolve_addresses(self) -> list[str]:
        """Return the IPv4 addresses that the destination stands for, by ssh's configuration.

        There are none for a local port forwarding, or for a name that a jump host resolves.
        """
        query = ["ssh", "-G", "--", self.destination]
        output = subprocess.run(query, capture_output=True, errors="replace", check=False).stdout
        config = dict(re.findall(r"(?m)^(hostname|proxyjump|proxycommand) (.*)", output))
        host = config.pop("hostname", "")
        flags = socket.AI_NUMERICHOST if config else 0
        try:
            records = socket.getaddrinfo(host, None, socket.AF_INET, flags=flags)
        except OSError, UnicodeError:
            return []
        addresses = {IPv4Address(record[4][0]) for record in records}
        return [str(address) for address in sorted(addresses) if not address.is_loopback]

    def _check(self, action: str, result: ScriptResult) -> ScriptResult:
        if result.code:
            reason = quote_last_lines(result.stderr) or f"exit code {result.code}"
            raise MillError(
                f"cannot {action} on {self.destination}: {reason}",
                hint=f"correct that, then {REPEAT_HINT}",
            )
        return result

    def _run_command(
        self, command: str, chunks: Iterable[bytes], on_line: Callable[[str], None] = lambda _: None
    ) -> ScriptResult:
        """Raise Unavailable if the connection is lost."""
        lines = []
        with tempfile.TemporaryFile() as errors:
            with _start_ssh([*self._argv, self._sudo + command], errors.fileno()) as ssh:
                assert ssh.stdin
                assert ssh.stdout
                with contextlib.suppress(BrokenPipeError), ssh.stdin:  # the exit code says why
                    ssh.stdin.write(self._password_line)
                    ssh.stdin.writelines(chunks)
                _read_until_marker(ssh.stdout)
                for line in ssh.stdout:
                    lines.append(line.decode(errors="replace"))
                    on_line(lines[-1].rstrip().rpartition("\r")[2])  # dpkg redraws its lines
                code = ssh.wait()
            errors.seek(0)
            stderr = errors.read().decode(errors="replace")
        if code == SSH_FAILURE_CODE or code < 0:
            raise Unavailable(f"lost the SSH connection to {self.destination}", hint=REPEAT_HINT)
        return ScriptResult(code, "".join(lines), stderr)


@contextlib.contextmanager
def connect(destination: str) -> Iterator[SshConnection]:
    """Connect to a server, and become root there. Raises MillError if either fails.

    ssh keeps the terminal and standard error, for host keys, passphrases and second factors. The
    connection's own session ends with its input, and so also if this process is killed.
    """
    destination = parse_destination(destination)
    # The path of a socket has at most 104 bytes, which TMPDIR may exceed.
    with tempfile.TemporaryDirectory(prefix="mill-ssh-", dir="/tmp") as directory:
        control_path = f"{directory}/control"
        argv = ["ssh", *_OPTIONS, "-S", control_path, "-oControlMaster=yes", "-oControlPersist=no"]
        argv += ["-oServerAliveInterval=10", "-oServerAliveCountMax=6", "--", destination]
        with _start_ssh([*argv, f"echo; echo {_START_MARKER}; cat"], None) as ssh:
            assert ssh.stdout
            if (refusal := _read_until_marker(ssh.stdout)) is not None:
                reason = quote_last_lines(refusal) or f"ssh exited with {ssh.wait()}"
                raise Unavailable(
                    f"cannot log in to {destination}: {reason}",
                    hint=f"check the destination with: ssh {shlex.quote(destination)}",
                )
            connection = SshConnection(destination, control_path)
            connection.become_root()
            yield connection


@contextlib.contextmanager
def _start_ssh(argv: list[str], stderr: int | None) -> Iterator[subprocess.Popen[bytes]]:
    try:
        ssh = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr)
    except FileNotFoundError:
        raise MillError(
            "cannot run ssh: it is not installed", hint="install OpenSSH's client"
        ) from None
    with ssh:
        try:
            yield ssh
        finally:
            ssh.terminate()


def _read_until_marker(stream: Iterable[bytes]) -> str | None:
    """Skip the output before the start marker. Return that output if the marker never comes."""
    skipped = b""
    for line in stream:
        if line.strip() == _START_MARKER.encode():
            return None
        skipped += line
    return skipped.decode(errors="replace")
