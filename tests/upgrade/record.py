"""Record a release's stored data and interfaces, using its own code: `record.py COMMIT VERSION`.

Run it once per release, as root, after `make install`. The directory VERSION next to this file is
never regenerated, because it represents the data on users' disks.

- shapes.json: structs that are stored or sent between nodes (shapes.py)
- contracts.json: public interfaces (contracts.py)
- messages.json: RPCs, local formats, problem types and log events (messages.py)
- node.tar.gz: the data directory of a `mill dev` node after a power cut
- state.json: the state after replaying that node's log
- backup: the output of `mill backup`, encrypted with PASSPHRASE
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from tests.images.build import publish_demo_images
from tests.images.registry import local_registry
from tests.support.ports import free_port

RECORDINGS_DIR = Path(__file__).parent
PASSPHRASE = "a passphrase of enough length"
SECRETS = {"db.url": "postgres://app:pä ss%7E@db/app?x=1", "api.key": "line one\nline two"}
ARCHIVED_PATHS = ("log", "allocs", "identity", "cluster.key", "node.json", "agent.term", "git")
"""The parts of a data directory to archive. Container logs are left out."""
MANIFEST = """\
service "web" {{
  image = "{registry}/web:{tag}"
  replicas = 2
  port = 8080
  cpu = 0.05
  memory = "32M"
  stop_timeout = "1s"
  health {{ path = "/health"; interval = "2s"; deadline = "{deadline}" }}
  route "app.example.com" {{ path = "/" }}
}}
service "api" {{
  image = "{registry}/api:v1"
  port = 8080
  cpu = 0.05
  memory = "32M"
  user = "1000"
  {later}
  depends_on = ["web"]
  health {{ path = "/health" }}
  env {{ KEY = "${{secret(api.key)}}"; PEER = "${{service.web.address}}"; PLAIN = "x" }}
}}
"""


GIT = ("git", "-c", "user.name=Ada", "-c", "user.email=a@b.example")
API_ATTRIBUTES_BY_RELEASE = {"0.1.0": ""}
"""Extra attributes of `api` by release. Releases not listed use `LATEST_API_ATTRIBUTES`."""
LATEST_API_ATTRIBUTES = 'shm_size = "32M"; no_new_privileges = true'

VOLUME_AND_TASK_MANIFEST = """\
service "db" {{
  image = "{registry}/web:v1"
  port = 8080
  cpu = 0.05
  memory = "32M"
  strategy = "recreate"
  volume "db" {{
    path = "/data"
    size = "64Mi"
    backup {{ schedule = "0 3 * * *"; keep = 3 }}
  }}
  file "/etc/db.conf" {{ content = "listen = 8080" }}
  health {{ path = "/health" }}
  route "db.example.com" {{ path = "/"; rate = "50/s" }}
}}
task "report" {{
  image = "{registry}/web:v1"
  cpu = 0.05
  memory = "32M"
  schedule = "0 7 * * *"
  timezone = "Europe/Berlin"
}}
"""
"""A service and a task for releases that support volumes, schedules and files."""

BUILD_SOURCE_FILES = {
    "shop.mill": """\
service "shop" {{
  build {{ args {{ GREETING = "hello" }} }}
  port = 8080
  cpu = 0.05
  memory = "32M"
  health {{ path = "/health" }}
  route "shop.example.com" {{}}
}}
""",
    "Dockerfile": "FROM {registry}/web:v1\nARG GREETING\nCOPY note.txt /note.txt\n",
    "note.txt": "kept\n",
}
"""Source files that the cluster hosts and builds, for releases that support hosted repositories."""


def main(commit: str, version: str) -> None:
    """Write the recording directory of a release."""
    destination = RECORDINGS_DIR / version
    assert not (destination / "state.json").exists(), f"{destination} is there, and stays as it is"
    destination.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="mill-record-") as name:
        directory = Path(name)
        code = directory / "code"
        code.mkdir()
        archive = subprocess.run(["git", "archive", commit], check=True, capture_output=True).stdout
        subprocess.run(["tar", "x", "-C", code], input=archive, check=True)
        scripts = code / "tests/upgrade"  # the release's own: they import its modules by name
        for script_name in ("shapes", "contracts", "messages"):
            output = _run_release_script(code, scripts / f"{script_name}.py")
            (destination / f"{script_name}.json").write_text(output)
        # Lower the threshold, so that the log has both a snapshot and later entries.
        settings = code / "reconciler/raft/settings_and_members.py"
        text, count = re.subn(
            r"snapshot_entries: int = [\d_]+", "snapshot_entries: int = 60", settings.read_text()
        )
        assert count == 1
        settings.write_text(text)
        with local_registry(directory / "registry") as url:
            publish_demo_images(url)
            manifest = MANIFEST + (
                "" if version in ("0.1.0", "0.2.0") else VOLUME_AND_TASK_MANIFEST
            )
            _exercise_cluster(
                code,
                directory,
                url.removeprefix("http://"),
                destination,
                manifest,
                API_ATTRIBUTES_BY_RELEASE.get(version, LATEST_API_ATTRIBUTES),
                {} if version in ("0.1.0", "0.2.0", "0.3.0") else BUILD_SOURCE_FILES,
            )
        (destination / "state.json").write_text(
            _run_release_script(code, scripts / "replay.py", directory / "copy/log")
        )


def _exercise_cluster(
    code: Path,
    directory: Path,
    registry: str,
    destination: Path,
    manifest: str,
    api_attributes: str,
    build_files: dict[str, str],
) -> None:
    """Run the commands of a team's typical first week, then archive the node and a backup."""
    mill = _ReleaseCli(code, directory)
    with mill.run_cluster():
        for name, value in SECRETS.items():
            mill("secret", "set", name, stdin="before")
            mill("secret", "set", name, stdin=value)
        for tag, deadline, exit_code in (("v1", "60s", 0), ("v2", "60s", 0), ("vbad", "2s", 1)):
            (directory / "app.mill").write_text(
                manifest.format(registry=registry, tag=tag, deadline=deadline, later=api_attributes)
            )
            mill("deploy", "-f", "app.mill", code=exit_code)
        mill("scale", "web=3")
        mill("restart", "api")
        mill("rollback", "web")
        repository = directory / "repo"
        repository.mkdir()
        (repository / "site.mill").write_text(
            f'service "site" {{ image = "{registry}/web:v1"; port = 8080; cpu = 0.05; '
            'memory = "32M"; health { path = "/health" } }\n'
        )
        _init_repository(repository)
        mill("git", "add", "site", f"file://{repository}", "--poll", "2s")
        mill.wait_for_output("git", "list", expected="synced")
        if build_files:
            _push_hosted_repository(
                mill,
                directory / "shop",
                {name: text.format(registry=registry) for name, text in build_files.items()},
            )
        for role in ("read", "deploy", "admin"):
            mill("token", "create", "--role", role)
        (directory / "phrase").write_text(PASSPHRASE + "\n")
        mill("backup", str(destination / "backup"), "--passphrase-file", str(directory / "phrase"))
        mill("dev", "kill", "node-1", "--data", str(directory / "data"))
        _archive_node(directory / "data/node-1", directory / "copy", destination / "node.tar.gz")


def _init_repository(directory: Path) -> None:
    for args in (("init", "-q", "-b", "main"), ("add", "-A"), ("commit", "-qm", "first")):
        subprocess.run([*GIT, "-C", str(directory), *args], check=True)


def _push_hosted_repository(mill: _ReleaseCli, directory: Path, files: dict[str, str]) -> None:
    """Push a repository that the cluster hosts, with a preview for its second branch."""
    directory.mkdir()
    for name, text in files.items():
        (directory / name).write_text(text)
    _init_repository(directory)
    mill("git", "add", "shop")
    mill("git", "remote", "shop", inside=directory)
    mill.git("push", "mill", "main", cwd=directory)
    mill("git", "previews", "shop", "--host", "*.preview.example.com")
    mill.git("push", "mill", "main:feature/login", cwd=directory)
    mill.wait_for_output("git", "previews", "shop", expected="feature-login.preview.example.com")
    mill.wait_for_output("services", expected="shop-feature-login")


def _archive_node(node: Path, copy: Path, destination: Path) -> None:
    subprocess.run(["cp", "-a", "--sparse=always", node, copy], check=True)
    with tarfile.open(destination, "w:gz", compresslevel=9) as tar:
        for name in ARCHIVED_PATHS:
            if (node / name).exists():
                # git puts sample hooks into every repository.
                tar.add(
                    node / name,
                    name,
                    filter=lambda member: None if member.name.endswith(".sample") else member,
                )


class _ReleaseCli:
    """Runs the release's own CLI and its one-node cluster."""

    def __init__(self, code: Path, directory: Path) -> None:
        self._directory = directory
        self._command = [sys.executable, "-P", "-m", "reconciler.cli.main"]
        self._env = {**os.environ, "PYTHONPATH": str(code), "HOME": str(directory)}

    def __call__(
        self, *args: str, stdin: str | None = None, code: int = 0, inside: Path | None = None
    ) -> str:
        result = subprocess.run(
            [*self._command, *args],
            env=self._env,
            cwd=inside or self._directory,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == code, (args, result.stdout, result.stderr)
        return result.stdout

    def git(self, *args: str, cwd: Path) -> None:
        """Run git, with this CLI as its credential helper."""
        subprocess.run([*GIT, "-C", str(cwd), *args], env=self._env, check=True)

    def wait_for_output(self, *args: str, expected: str) -> None:
        """Repeat a command until its output contains `expected`."""
        deadline = time.monotonic() + 120
        while expected not in self(*args):
            assert time.monotonic() < deadline, args
            time.sleep(0.5)

    @contextlib.contextmanager
    def run_cluster(self) -> Iterator[None]:
        """Start `mill dev`, wait until it is ready, and reset it when the context exits."""
        log_path, data = self._directory / "dev.log", self._directory / "data"
        args = ("dev", "--nodes", "1", "--data", str(data), "--base-port", str(free_port() - 9))
        with log_path.open("wb") as log:
            process = subprocess.Popen(
                [*self._command, *args], env=self._env, stdout=log, stderr=log, cwd=self._directory
            )
        try:
            deadline = time.monotonic() + 300
            while "\nready " not in log_path.read_text():
                assert process.poll() is None, log_path.read_text()
                assert time.monotonic() < deadline, log_path.read_text()
                time.sleep(0.2)
            yield
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(120)
            self("dev", "--reset", "--data", str(data))


def _run_release_script(code: Path, *args: Path) -> str:
    """Run a script against the release's code and return its stdout."""
    return subprocess.run(
        [sys.executable, "-P", *args],
        check=True,
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONPATH": str(code)},
    ).stdout


if __name__ == "__main__":
    main(*sys.argv[1:])
