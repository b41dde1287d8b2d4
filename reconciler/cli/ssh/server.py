"""Inspect a server over SSH, install mill's package on it, and run mill's commands there."""

from __future__ import annotations

import contextlib
import hashlib
import shlex
import shutil
from collections.abc import Callable, Iterator
from importlib.resources import files
from itertools import batched
from pathlib import Path

import click
import msgspec

from reconciler.cli.output import print_notice, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.cli.ssh.connection import (
    REPEAT_HINT,
    ScriptResult,
    SshConnection,
    connect,
    parse_destination,
    quote_last_lines,
)
from reconciler.cli.ssh.packages import Package, parse_version
from reconciler.errors import Conflict, Malformed, MillError, NotFound, Unavailable

OLDEST_RELEASES = {"debian": "12", "ubuntu": "24.04"}
ARCHITECTURES = ("amd64", "arm64")
UPLOAD_DIR = "/var/tmp/mill-upload"  # noqa: S108  its owner is checked
"""Not in /tmp, which Debian 13 keeps in memory."""
LOCK_PATH = "/run/mill-ssh.lock"
"""Held by each step that changes the server, because a step may outlive its connection."""
LOCK_TIMEOUT_S = 1800
UPLOAD_STEPS = 20
_LOCKED = f"flock -o -w {LOCK_TIMEOUT_S} {LOCK_PATH}"
_ERRORS_BY_EXIT_CODE = {2: Malformed, 3: Unavailable, 5: NotFound, 6: Conflict}


class ConfiguredNode(msgspec.Struct, frozen=True):
    """The fields of `NodeConfig` that a client needs."""

    name: str
    cluster: str


class ServerFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `inspect_server.sh`. A text is empty if the server has no such thing."""

    system: str
    release: str
    architecture: str
    has_systemd: bool
    memory_kib: str
    package_status: str
    package_version: str
    addresses: str
    agent_program: str
    agent_state: str
    node_json: str
    ca: str
    has_unfinished_init: bool

    @property
    def node(self) -> ConfiguredNode | None:
        return msgspec.json.decode(self.node_json, type=ConfiguredNode) if self.node_json else None

    @property
    def runs_package(self) -> bool:
        """True if the agent's unit runs the package's program, and not a virtual environment's."""
        return self.agent_program.startswith("/usr/lib/mill/")

    def has_unpacked(self, version: str) -> bool:
        return parse_version(self.package_version) == parse_version(version)

    def has_installed(self, version: str) -> bool:
        return self.package_status == "installed" and self.has_unpacked(version)


class _ErrorDocument(msgspec.Struct):
    error: str
    hint: str


class Server:
    """A server that this client is connected to as root. `facts` describes its last inspection."""

    def __init__(self, settings: CliSettings, connection: SshConnection) -> None:
        self._settings = settings
        self.connection = connection
        self.destination = connection.destination
        self.facts = self._inspect()

    def install(self, package: Package) -> None:
        """Install an uploaded package, in a systemd unit that a lost connection does not stop."""
        print_notice(self._settings, f"  installing mill {package.version} on {self.destination}")
        script = f"set -e\n{_read_script('apt_functions')}{_read_script('install_package')}"
        log = f"{UPLOAD_DIR}/install.log"
        with self._show_status() as show:
            self.connection.run(
                f"printf %s {shlex.quote(script)} >{UPLOAD_DIR}/install.sh; : >{log}\n"
                # `--wait` would need D-Bus, which a small server may lack.
                "systemd-run --quiet --collect --service-type=oneshot --description='Install mill' "
                f"-p StandardOutput=append:{log} {_LOCKED} "
                f"sh {UPLOAD_DIR}/install.sh {UPLOAD_DIR} 2>>{log} &\n"
                f"tail -n +1 -s 0.1 --pid $! -f {log}",
                show,
            )
        self.facts = self._inspect()
        result = self.connection.run(f"cat {log}")  # only a failure leaves the log
        if not result.code or not self.facts.has_installed(package.version):
            raise MillError(
                f"cannot install mill on {self.destination}: {quote_last_lines(result.stdout)}",
                hint=f"read {log} on the server, correct the error, and {REPEAT_HINT}",
            )

    def upload(self, package: Package) -> None:
        """Copy a package to the server, unless an interrupted run has left it there."""
        with package.path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        verify = f"echo '{digest}  {UPLOAD_DIR}/mill.deb' | sha256sum --check --quiet >&2"
        self.connection.run_checked(
            f"create {UPLOAD_DIR}",
            f"[ -e {UPLOAD_DIR} ] || mkdir {UPLOAD_DIR} || exit\n"
            f"[ \"$(stat -c '%u %A' {UPLOAD_DIR})\" = '0 drwxr-xr-x' ] ||\n"
            "  { echo it exists with another owner or mode >&2; exit 1; }",
        )
        # The writer of a lost connection may still have the old file open.
        if self.connection.run(f"{verify} || {{ rm -f {UPLOAD_DIR}/mill.deb; exit 1; }}").code:
            print_notice(self._settings, f"  uploading {package.path.name} to {self.destination}")
            with self._show_status() as show:
                self.connection.write_file(
                    f"{UPLOAD_DIR}/mill.deb", _read_chunks(package.path, show)
                )
            self.connection.run_checked("verify the uploaded package", verify)

    def try_mill(self, *arguments: str, token: str = "") -> ScriptResult:
        """Run a command of mill on the server, with root's own login unless `token` is given."""
        command = shlex.join(("/usr/bin/mill", *arguments))
        return self.connection.run(f"MILL_TOKEN={shlex.quote(token)} {_LOCKED} {command}")

    def run_mill[R](self, result_type: type[R], *arguments: str, token: str = "") -> R:
        """Run a command of mill with --json, and return its result. Raises the command's error."""
        result = self.try_mill(*arguments, "--json", token=token)
        if result.code:
            raise self.convert_error(arguments[0], result)
        return msgspec.json.decode(result.stdout, type=result_type)

    def convert_error(self, command: str, result: ScriptResult) -> MillError:
        """Return the error that a command with --json has printed, with the same exit code."""
        try:
            last_line = result.stderr.strip().rpartition("\n")[2]
            document = msgspec.json.decode(last_line, type=_ErrorDocument)
        except msgspec.DecodeError:
            reason = quote_last_lines(result.stderr) or f"exit code {result.code}"
            document = _ErrorDocument(reason, REPEAT_HINT)
        return _ERRORS_BY_EXIT_CODE.get(result.code, MillError)(
            f"mill {command} failed on {self.destination}: {document.error}", hint=document.hint
        )

    def _inspect(self) -> ServerFacts:
        if self.connection.run(f"flock -n {LOCK_PATH} true").code == 1:
            print_notice(self._settings, f"  waiting for an earlier step on {self.destination}")
            self.connection.run_checked(f"lock {LOCK_PATH}", f"{_LOCKED} true")
        output = self.connection.run_checked("inspect the system", _read_script("inspect_server"))
        fields = dict(batched(output.split("\0")[:-1], 2, strict=True))
        return msgspec.convert(fields, ServerFacts, strict=False)

    @contextlib.contextmanager
    def _show_status(self) -> Iterator[Callable[[str], None]]:
        """Yield a function that shows a line of progress, which on a terminal replaces the last."""
        if not self._settings.is_interactive:
            yield lambda text: print_notice(self._settings, f"    {text}")
            return
        width = shutil.get_terminal_size().columns - 5
        try:
            yield lambda text: click.echo(f"\r\x1b[K    {sanitize_line(text)[:width]}", nl=False)
        finally:
            click.echo("\r\x1b[K", nl=False)


@contextlib.contextmanager
def open_server(settings: CliSettings, destination: str) -> Iterator[Server]:
    """Connect to a server. Raises Malformed if mill's package does not fit its system."""
    print_notice(settings, f"  connecting to {parse_destination(destination)}")
    with connect(destination) as connection:
        server = Server(settings, connection)
        check_system_is_supported(server.destination, server.facts)
        yield server


def check_system_is_supported(destination: str, facts: ServerFacts) -> None:
    oldest = OLDEST_RELEASES.get(facts.system)
    # Debian's next release has no number yet.
    if oldest is None or parse_version(facts.release or oldest) < parse_version(oldest):
        reason = f"it runs {facts.system} {facts.release}".strip()
    elif facts.architecture not in ARCHITECTURES:
        reason = f"its architecture is {facts.architecture}"
    elif not facts.has_systemd:
        reason = "it does not run systemd"
    else:
        return
    raise Malformed(
        f"cannot install mill on {destination}: {reason}",
        hint="use Debian 12, Ubuntu 24.04 or a later release, with systemd, on amd64 or arm64",
    )


@contextlib.contextmanager
def explain_interruption(settings: CliSettings) -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt, click.Abort:
        warn(f"interrupted; {REPEAT_HINT}", settings)
        raise


def _read_script(name: str) -> str:
    return files(__package__).joinpath(f"{name}.sh").read_text()


def _read_chunks(path: Path, show: Callable[[str], None]) -> Iterator[bytes]:
    size = path.stat().st_size
    with path.open("rb") as file:
        while chunk := file.read(max(size // UPLOAD_STEPS + 1, 1 << 20)):
            yield chunk
            show(f"{file.tell() >> 20} of {size >> 20} MB")
