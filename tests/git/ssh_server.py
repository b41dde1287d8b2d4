"""A real sshd on loopback."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from reconciler.git.repository_url import GitCredentials, GitLocation, parse_location
from reconciler.git.ssh_keys import format_public_key, generate_deploy_key
from tests.git.git_fixtures import GitWorkTree
from tests.support.ports import free_port


@dataclass
class SshServer:
    """A running sshd that accepts the keys in `authorized_keys`."""

    port: int
    authorized_keys: Path

    def location(self, repository: GitWorkTree) -> GitLocation:
        return parse_location(f"ssh://root@127.0.0.1:{self.port}{repository.directory}")

    def authorize_new_key(self) -> GitCredentials:
        key = generate_deploy_key()
        self.authorized_keys.write_text(format_public_key(key, "test"))
        host_key = self.authorized_keys.with_name("host.pub").read_text()
        return GitCredentials(private_key=key, known_hosts=f"[127.0.0.1]:{self.port} {host_key}")


@contextmanager
def run_sshd(directory: Path, settings: str = "") -> Iterator[SshServer]:
    """Run an sshd. With its default settings, git speaks only protocol v0 through it."""
    directory.mkdir()
    Path("/run/sshd").mkdir(exist_ok=True)
    subprocess.run(
        ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "host"], check=True
    )
    ssh_server = SshServer(free_port(), directory / "authorized")
    ssh_server.authorized_keys.touch()
    (directory / "config").write_text(f"""\
ListenAddress 127.0.0.1
Port {ssh_server.port}
HostKey {directory}/host
AuthorizedKeysFile {ssh_server.authorized_keys}
PermitRootLogin yes
StrictModes no
PidFile none
UsePAM no
{settings}
SetEnv GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=safe.directory GIT_CONFIG_VALUE_0=* PATH={directory}:/bin
""")
    with (directory / "log").open("w") as log:
        process = subprocess.Popen(
            ["/usr/sbin/sshd", "-D", "-e", "-f", directory / "config"], stderr=log
        )
        try:
            deadline = time.monotonic() + 60
            while "listening" not in (directory / "log").read_text():
                assert process.poll() is None, (directory / "log").read_text()
                if time.monotonic() > deadline:
                    raise TimeoutError("sshd does not listen")
                time.sleep(0.02)
            yield ssh_server
        finally:
            process.terminate()
            process.wait(30)
