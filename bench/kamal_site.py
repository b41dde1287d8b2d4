"""Three machines in namespaces: mill's server, Kamal's server, and the developer's computer.

Kamal and its proxy must be installed already; see `find_kamal`. Each dockerd has its own network,
mounts, PIDs and data. The images that Kamal requests by name are made here from local programs,
and come from a mirror on each machine's loopback.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.ctr_baseline import READY_AFTER_MS
from bench.figures import skip_benchmark
from bench.processes import list_children, read_process_tree
from bench.push_to_response import IDLE_PROCESS_MARKS, TINY_DOCKERFILE, SampleApp, create_real_app
from bench.single_server import wait_until
from bench.swarm import remove_cgroups
from reconciler.buildkitd.compiler import ensure_compiled
from reconciler.net.netns import run_in_namespace
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.images.compile import HOST_ARCH, compile_server
from tests.images.libraries import list_libraries
from tests.images.registry import local_registry
from tests.machines.cluster import LabCluster, lab_cluster, read_command_line

ROOT_ENV = "MILL_BENCH_KAMAL_ROOT"
PROXY_ENV = "MILL_BENCH_KAMAL_PROXY"
MILL, KAMAL, LAPTOP = 1, 2, 3
REQUEST_INTERVAL_S = 0.02
SETTLE_S = 1.0
"""Visitors keep coming for this long after a command, to notice a late failure."""
VISIT_TIMEOUT_S = 300
FAILURE_DEADLINE_S = 5
"""The health deadline of a failing release. The defaults are 60 s in mill and 30 s in Kamal."""
REQUIRED_PROGRAMS = ("kamal", "dockerd", "docker", "iptables", "sshd", "git")
SEARCH_PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
CLEAN_ENV = (f"PATH={SEARCH_PATH}", "LANG=C.UTF-8", "HOME=/root")
MANIFEST = """\
service "{name}" {{
  build {{ }}
  port = 3000; cpu = 0.1; memory = "64M"
  health {{ path = "/health"; interval = "1s"{deadline} }}
  route "{name}.example.com" {{ }}
  {settings}
}}
"""
# The builder's settings save Kamal a builder container and a second clone.
DEPLOY_YML = """\
service: {name}
image: {name}
servers:
  - {address}
proxy:
  host: {name}.example.com
  app_port: 3000
  healthcheck:
    path: /health
env:
  PORT: 3000
registry:
  server: localhost:5555
builder:
  arch: {arch}
  driver: docker
  context: .
{deadline}
"""
MACHINE_SCRIPT = """\
set -e
cd "$2"
mount -t overlay overlay -o "lowerdir=$1,upperdir=upper,workdir=scratch" root
mkdir -p root/var/lib/docker root/apps root/old
mount --bind docker root/var/lib/docker
mount --bind apps root/apps
mount --bind tmp root/tmp
mount -t proc proc root/proc
mount -t sysfs sys root/sys
mount --rbind /sys/fs/cgroup root/sys/fs/cgroup
mount --rbind /dev root/dev
mount -t tmpfs run root/run
cd root
pivot_root . old
cd /
umount -l /old
printf '127.0.0.1 localhost\\n' >/etc/hosts
dockerd --cgroup-parent "$3" --registry-mirror "$4" &
if [ "$5" = server ]; then mkdir /run/sshd; /usr/sbin/sshd -D -e & fi
wait
"""


class KamalInstallation(NamedTuple):
    """A Debian tree with Kamal and Docker, which is not changed, and a static `kamal-proxy`."""

    root: Path
    proxy: Path


def find_kamal() -> KamalInstallation:
    """Return the installed Kamal. If a part is missing, name it and skip the benchmark."""
    root = os.environ.get(ROOT_ENV, "")
    proxy = os.environ.get(PROXY_ENV, "")
    missing = []
    if root:
        directories = [Path(root + directory) for directory in SEARCH_PATH.split(":")]
        missing += [
            f"{program} in {root}"
            for program in REQUIRED_PROGRAMS
            if not any(os.path.lexists(directory / program) for directory in directories)
        ]
    else:
        missing.append(f"a Debian tree with Kamal 2 and Docker, named by {ROOT_ENV}")
    if not Path(proxy).is_file():
        missing.append(f"a static kamal-proxy, named by {PROXY_ENV}")
    if missing:
        skip_benchmark(
            f"the comparison with Kamal needs {'; '.join(missing)}\n"
            'hint: see "Install Kamal for the comparison" in bench/README.md'
        )
    return KamalInstallation(Path(root).resolve(), Path(proxy).resolve())


def run_command(argv: Sequence[str | Path], stdin: str = "") -> str:
    """Run a command, assert that it succeeds, and return its output."""
    result = subprocess.run(argv, input=stdin, capture_output=True, text=True, check=False)
    assert result.returncode == 0, (argv, result.stdout, result.stderr)
    return result.stdout.strip()


def _push_tool_images(url: str, kamal: KamalInstallation) -> None:
    """Publish substitutes for the images of Docker Hub that Kamal uses."""

    def push(image: str, program: Path, config: Mapping[str, object], *more: LayerFile) -> None:
        files = {"bin/busybox": find_busybox(), f"bin/{program.name}": program}
        files |= {str(path)[1:]: path for path in list_libraries(program)}
        layer = [LayerFile(path, file.read_bytes(), mode=0o755) for path, file in files.items()]
        layer += [LayerFile("tmp", is_directory=True, mode=0o1777), *more]
        name, _, tag = image.partition(":")
        push_image(
            url, name, tag, build_image([build_layer(layer)], {"Env": ["PATH=/bin"], **config})
        )

    settings = (
        b"version: 0.1\nstorage: {filesystem: {rootdirectory: /data}}\nhttp: {addr: ':5000'}\n"
    )
    push(
        "library/registry:3",
        Path("/usr/bin/docker-registry"),
        {"Cmd": ["docker-registry", "serve", "/config.yml"], "Volumes": {"/data": {}}},
        LayerFile("config.yml", settings),
    )
    home = [f"home/kamal-proxy{end}" for end in ("", "/.config", "/.config/kamal-proxy")]
    with tempfile.TemporaryDirectory() as directory:
        proxy = Path(directory, "kamal-proxy")
        proxy.symlink_to(kamal.proxy)
        push(
            "basecamp/kamal-proxy:v0.9.2",  # the version that Kamal 2.12.0 requests
            proxy,
            {"Cmd": ["kamal-proxy", "run"], "User": "1001:1001"},
            LayerFile("etc/passwd", b"kamal-proxy:x:1001:1001::/home/kamal-proxy:/bin/sh\n"),
            *(LayerFile(path, is_directory=True, mode=0o755, owner=1001) for path in home),
        )


class DockerMachine(NamedTuple):
    """A machine of the lab that runs the Debian tree, with a dockerd of its own."""

    directory: Path
    init_pid: int

    def command(self, *words: str, at: str = "/") -> list[str]:
        enter = ["nsenter", "-t", str(self.init_pid), "--mount", "--pid", "--net"]
        return [*enter, "env", "-i", "-C", at, *CLEAN_ENV, *words]


@contextlib.contextmanager
def _docker_machine(
    cluster: LabCluster, number: int, root: Path, role: str
) -> Iterator[DockerMachine]:
    directory = cluster.directory / role
    for name in ("upper", "scratch", "root", "docker", "apps", "tmp"):
        (directory / name).mkdir(parents=True)
    cgroup = f"/kamal-bench-{cluster.lab.id}-{role}"
    unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
    arguments = [str(root), str(directory), cgroup, f"http://{cluster.registry}", role]
    argv = ["env", "-i", *CLEAN_ENV, *unshare, "sh", "-c", MACHINE_SCRIPT, "sh", *arguments]
    log = directory / "log"
    process = cluster.lab.spawn(number, argv, log)
    try:
        wait_until(lambda: "API listen on" in log.read_text() or bool(process.poll()), "dockerd")
        assert process.poll() is None, log.read_text()
        (init_pid,) = list_children(process.pid)
        yield DockerMachine(directory, init_pid)
    finally:
        process.kill()  # and with it, everything in its PID namespace
        process.wait()
        remove_cgroups(cgroup)


class Site(NamedTuple):
    """The three machines, ready for a first deploy, and the two sample apps."""

    cluster: LabCluster
    kamal_server: DockerMachine
    laptop: DockerMachine
    real_app: SampleApp
    tiny_app: SampleApp

    @property
    def mill_server_pid(self) -> int:
        return self.cluster.agents[MILL].pid

    def mill_client_command(self, *words: str, at: Path = Path("/")) -> list[str]:
        path = f"PATH={Path(sys.executable).parent}:/usr/bin:/bin"
        home = f"HOME={self.cluster.directory / 'client'}"
        env = ["env", "-i", "-C", str(at), path, home, "LANG=C.UTF-8"]
        return self.cluster.lab.machine(LAPTOP).command([*env, *words])

    def make_node_idle(self) -> None:
        """End the node's BuildKit, parsers and git readers, as three idle minutes do."""
        for pid in read_process_tree(self.mill_server_pid):
            line = read_command_line(pid)
            if any(mark in line for mark in IDLE_PROCESS_MARKS):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        sandbox = self.cluster.data_dir(MILL) / "builds/sandbox"
        wait_until(lambda: not sandbox.exists(), "BuildKit to stop")


@contextlib.contextmanager
def open_site(kamal: KamalInstallation) -> Iterator[Site]:
    """Yield new machines. The developer has logged in to mill, and has SSH access to Kamal's."""
    ensure_compiled("buildkitd")
    with tempfile.TemporaryDirectory(prefix="kb-") as name:
        directory = Path(name)
        with local_registry(directory / "images") as url:
            real_app = create_real_app(url)
            _push_tool_images(url, kamal)
        files = {"server": compile_server(), ".dockerignore": b".git\n"}
        with (
            lab_cluster(3, directory, directory / "images") as cluster,
            _docker_machine(cluster, KAMAL, kamal.root, "server") as server,
            _docker_machine(cluster, LAPTOP, kamal.root, "laptop") as laptop,
        ):
            site = Site(cluster, server, laptop, real_app, SampleApp(TINY_DOCKERFILE, files))
            cluster.agent_nice = 0
            cluster.agent_prefix = ["tini", "-s", "--"]  # it adopts the node's daemons
            cluster.init(MILL)
            (cluster.directory / "client").mkdir()
            printed = cluster.mill(MILL, "token", "create", "--name", "bench", "--role", "admin")
            (login,) = re.findall(r"mill login .*", printed)
            run_command(site.mill_client_command("mill", "login"), login)
            create_key = "ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519; cat ~/.ssh/*.pub"
            key = run_command(laptop.command("sh", "-ec", create_key))
            add_key = "mkdir -p ~/.ssh; cat >~/.ssh/authorized_keys"
            run_command(server.command("sh", "-ec", add_key), key)
            yield site


class Release(NamedTuple):
    """The times from the start of a user's command, and what visitors got meanwhile."""

    live_s: float
    returned_s: float
    requests: int
    failed_requests: int


class App:
    """An app's repository on the developer's computer, and the server that it is deployed to."""

    def __init__(self, site: Site, name: str, sample: SampleApp, server: int, directory: Path):
        self.site = site
        self.name = name
        self.sample = sample
        self.address = site.cluster.lab.machine(server).address
        self.directory = directory
        self.good_commits: list[tuple[str, str]] = []
        """The version and the hash of each commit that passes its health check."""
        for path, data in sample.files.items():
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            (directory / path).write_bytes(data)
            (directory / path).chmod(0o755)
        self.git("init", "-q", "-b", "main")

    def git(self, *words: str) -> str:
        identity = ["-c", "user.name=bench", "-c", "user.email=bench@example.com"]
        return run_command(["git", *identity, "-C", self.directory, *words])

    def commit(self, version: str, *, is_broken: bool) -> None:
        version = f"bad{version}" if is_broken else version
        dockerfile = self.sample.dockerfile.format(version=version, ready=READY_AFTER_MS)
        (self.directory / "Dockerfile").write_text(dockerfile + "ENV FAIL_HEALTH=1\n" * is_broken)
        (self.directory / "line").write_text(f"{version}\n")
        self.git("add", ".")
        self.git("commit", "-q", "-m", version)
        if not is_broken:
            self.good_commits.append((version, self.git("rev-parse", "HEAD")))

    def measure(self, argv: Sequence[str], version: str, *, may_fail: bool = False) -> Release:
        """Run a user's command while a visitor comes. `version` must serve afterwards."""
        answers: list[tuple[float, str]] = []
        done = threading.Event()
        hub = Path(self.site.cluster.lab.machine(0).netns)
        visitor = threading.Thread(
            target=run_in_namespace, args=(hub, lambda: self._visit(answers, done))
        )
        visitor.start()
        try:
            started_at = time.monotonic()
            result = subprocess.run(argv, input="", capture_output=True, text=True, check=False)
            returned_s = time.monotonic() - started_at
            time.sleep(SETTLE_S)
        finally:
            done.set()
            visitor.join()
        assert may_fail or result.returncode == 0, (argv, result.stdout, result.stderr)
        assert answers[-1][1] == version, (answers[-1], version, result.stdout, result.stderr)
        live_at = next(at for at, answer in answers if answer == version)
        failed = sum(not answer or answer.startswith("bad") for _, answer in answers)
        return Release(live_at - started_at, returned_s, len(answers), failed)

    def _visit(self, answers: list[tuple[float, str]], done: threading.Event) -> None:
        """Record the time and the version of each response, or "" for a failure. Never retry."""
        connection = http.client.HTTPConnection(self.address, timeout=10)
        deadline = time.monotonic() + VISIT_TIMEOUT_S
        while not done.is_set() and (started_at := time.monotonic()) < deadline:
            version = ""
            with contextlib.suppress(OSError, http.client.HTTPException):
                connection.request("GET", "/", headers={"Host": f"{self.name}.example.com"})
                response = connection.getresponse()
                match = re.search(r"version=(\S+)", response.read().decode())
                version = match[1] if match and response.status == 200 else ""
            if not version:
                connection.close()
            answers.append((time.monotonic(), version))
            done.wait(max(0.0, started_at + REQUEST_INTERVAL_S - time.monotonic()))
        connection.close()


class MillApp(App):
    """An app that is pushed to the cluster over TLS, with mill as git's credential helper."""

    def __init__(self, site: Site, name: str, sample: SampleApp) -> None:
        super().__init__(site, name, sample, MILL, site.cluster.directory / "apps" / name)
        run_command(self._command("mill", "git", "add", name))
        run_command(self._command("mill", "git", "remote", name))
        self.deploy("first")

    def _command(self, *words: str) -> list[str]:
        return self.site.mill_client_command(*words, at=self.directory)

    def deploy(self, version: str, *, is_broken: bool = False, settings: str = "") -> Release:
        deadline = f'; deadline = "{FAILURE_DEADLINE_S}s"' if is_broken else ""
        manifest = MANIFEST.format(name=self.name, deadline=deadline, settings=settings)
        (self.directory / "app.mill").write_text(manifest)
        self.commit(version, is_broken=is_broken)
        push = self._command("git", "push", "mill", "main")
        return self.measure(push, self.good_commits[-1][0], may_fail=is_broken)

    def roll_back(self) -> Release:
        """Go back one version, and return to the newest one afterwards, which is not timed."""
        (previous, _), (_, newest) = self.good_commits[-2:]
        release = self.measure(
            self._command("mill", "git", "rollback", self.name, "--yes"), previous
        )
        run_command(self._command("mill", "git", "resume", self.name, "--yes"))
        run_command(self._command("mill", "git", "wait", self.name, "--commit", newest))
        return release


class KamalApp(App):
    """An app that Kamal builds on the developer's computer, and deploys over SSH."""

    def __init__(self, site: Site, name: str, sample: SampleApp) -> None:
        super().__init__(site, name, sample, KAMAL, site.laptop.directory / "apps" / name)
        (self.directory / "config").mkdir()
        self.deploy("first", command="setup")

    def _command(self, *words: str) -> list[str]:
        return self.site.laptop.command("kamal", *words, at=f"/apps/{self.name}")

    def deploy(
        self, version: str, *, is_broken: bool = False, command: str = "redeploy"
    ) -> Release:
        deadline = f"deploy_timeout: {FAILURE_DEADLINE_S}" if is_broken else ""
        (self.directory / "config/deploy.yml").write_text(
            DEPLOY_YML.format(
                name=self.name, address=self.address, arch=HOST_ARCH, deadline=deadline
            )
        )
        self.commit(version, is_broken=is_broken)
        return self.measure(self._command(command), self.good_commits[-1][0], may_fail=is_broken)

    def roll_back(self) -> Release:
        version, commit = self.good_commits[-2]
        return self.measure(self._command("rollback", commit), version)
