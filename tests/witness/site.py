"""Three machines, each with its own disk, that run an application from a git source."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.git.git_fixtures import GIT_ENV
from tests.images.build import push_image
from tests.machines.cluster import LabCluster, MachineCommandError
from tests.machines.lab import Lab
from tests.proof.database_images import build_postgres_image
from tests.proof.real_clients.images import build_python_image
from tests.support.wait import poll_interval_s
from tests.witness.app import OUTSIDE_HOST, OUTSIDE_PORT
from tests.witness.observer import HOSTS, Observer
from tests.witness.outside import FORGE, REGISTRY, STORE, STORE_KEY, Outside, run_outside

NODES = (1, 2, 3)
VOLUMES = tuple(HOSTS)
DISK_SIZE = "4G"
"""The disks are sparse files, and are filled without writing."""
MIGRATION_S = 40
"""Longer than it takes to mark a node as down, and to start the migration again elsewhere."""
COMMAND_TIMEOUT_S = 480
MANIFEST = """
secret "db.admin" { generate = 32 }
secret "db.app" { generate = 32 }

service "db" {
  image = "REGISTRY/postgres:15"; port = 5432; memory = "256M"; cpu = 0.2
  env {
    POSTGRES_USER = "postgres"; POSTGRES_PASSWORD = "${secret(db.admin)}"
    APP_PASSWORD = "${secret(db.app)}"
  }
  volume "db" {
    path = "/var/lib/postgresql/data"; size = "500Mi"
    backup { schedule = "*/15 * * * *"; keep = 20; DUMP }
  }
}

service "files" {
  image = "REGISTRY/app:base"; command = ["/app.py", "files"]; port = 8080
  memory = "96M"; cpu = 0.2
  route "files.example.com" { }
  volume "files" {
    path = "/data"; size = "100Mi"
    backup { schedule = "*/15 * * * *"; keep = 20 }
  }
}

service "web" {
  image = "REGISTRY/app:@release@"; command = ["/app.py", "web"]; port = 8080; replicas = 2
  memory = "128M"; cpu = 0.2; watch = "20s"; watch_errors = 20
  env { RELEASE = "@release@"; APP_PASSWORD = "${secret(db.app)}" }
  health { path = "/health"; deadline = "20s" }
  route "app.example.com" { }
}

service "worker" {
  image = "REGISTRY/app:@release@"; command = ["/app.py", "worker"]; singleton = true
  memory = "64M"; cpu = 0.2
}

task "migrate" {
  image = "REGISTRY/app:@release@"; command = ["/app.py", "migrate", "@migration_s@"]
  run = "before"; depends_on = ["db"]; timeout = "90s"; memory = "96M"; cpu = 0.2
  nodes = @migration_nodes@
  env { RELEASE = "@release@"; APP_PASSWORD = "${secret(db.app)}" }
}

task "report" {
  image = "REGISTRY/app:base"; command = ["/app.py", "report", "90"]
  schedule = "* * * * *"; overlap = "skip"; timeout = "115s"; memory = "64M"; cpu = 0.2
}

alarm "team" { webhook = "hook"; key = "hook-key" }
""".replace("REGISTRY", REGISTRY)


def wait_for(condition: Callable[[], object], timeout_s: float) -> bool:
    """Return whether `condition` became true in time. A failed API request counts as false."""
    started_at = time.monotonic()
    while True:
        with contextlib.suppress(MachineCommandError):
            if condition():
                return True
        if (waited_s := time.monotonic() - started_at) > timeout_s:
            return False
        time.sleep(2 * poll_interval_s(waited_s))


class ServerCluster(LabCluster):
    """A cluster whose machines have their own temporary directories."""

    def temp_dir(self, number: int) -> Path:
        return self.directory / f"tmp-{number}"

    def env_prefix(self, number: int) -> list[str]:
        self.temp_dir(number).mkdir(exist_ok=True)
        return [*super().env_prefix(number), f"TMPDIR={self.temp_dir(number)}"]


class Site:
    """The cluster, its surroundings, and what a user does with them."""

    def __init__(self, cluster: ServerCluster, outside: Outside, observer: Observer) -> None:
        self.cluster, self.lab, self.outside = cluster, cluster.lab, outside
        self.observer, self.record = observer, observer.record
        self.release, self.commit, self._release_count = "", "", 0
        self.lost_rows: dict[str, set[str]] = {volume: set() for volume in VOLUMES}
        """Acknowledged rows that earlier rounds have lost, rightly or not."""
        self.migration_nodes: tuple[int, ...] = NODES
        self._repository = outside.repositories / "app"

    def log(self, text: str) -> None:
        print(f"{time.strftime('%T')} {text}", flush=True)

    def mill(self, via: int, *args: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command on a machine. If it hangs, its exit code is -1."""
        self.log(f"node-{via}$ mill {' '.join(args)}")
        try:
            result = self.cluster.run_mill(via, *args, stdin=stdin, timeout_s=COMMAND_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            result = subprocess.CompletedProcess(args, -1, "", "the command did not end")
        output = "\n".join((result.stdout + result.stderr).strip().splitlines()[-14:])
        self.log(f"mill {' '.join(args[:2])} exited with {result.returncode}\n{output}")
        return result

    def require(self, *args: str, stdin: str = "") -> str:
        """Run a command that must succeed, because there is no fault, and return its output."""
        result = self.mill(1, *args, stdin=stdin)
        if result.returncode:
            raise MachineCommandError(f"mill {' '.join(args)}: {result.stdout}{result.stderr}")
        return result.stdout

    def get(self, resource: str, via: int = 1) -> Any:
        return self.cluster.get_json(via, resource)

    def find_volume_node(self, volume: str) -> int:
        rows = self.get("volumes")["volumes"]
        return next(int(row["node"].removeprefix("node-")) for row in rows if row["name"] == volume)

    def push(self, flaw: str = "", migration_s: int = MIGRATION_S) -> None:
        """Publish a new image and commit. `flaw` is `-unhealthy`, `-errors` or ""."""
        self._release_count += 1
        self.release = f"r{self._release_count:03}{flaw}"
        self._publish_app(self.release)
        dump = 'command = ["pg_dumpall", "-U", "postgres"]'  # 0.11.0 has no `dump`
        manifest = MANIFEST.replace("DUMP", dump if self.cluster.trees else 'dump = "postgres"')
        manifest = manifest.replace("@release@", self.release)
        nodes = json.dumps([f"node-{node}" for node in self.migration_nodes])
        manifest = manifest.replace("@migration_nodes@", nodes)
        (self._repository / "app.mill").write_text(
            manifest.replace("@migration_s@", f"{migration_s}")
        )
        self._git("add", ".")
        self._git("commit", "-q", "-m", f"release {self.release}")
        self.commit = self._git("rev-parse", "HEAD")
        self.log(f"pushed {self.release} as {self.commit[:7]}")

    def back_up(self, volume: str) -> str:
        """Back a volume up once no other job uses it, and return the backup's ID."""
        if not wait_for(lambda: not self.mill(1, "volume", "backup", volume).returncode, 90):
            raise MachineCommandError(f"volume {volume} cannot be backed up")
        return self.find_newest_backup(volume)

    def find_newest_backup(self, volume: str, via: int = 1) -> str:
        return max(self.get(f"volumes/{volume}", via)["backups"], key=lambda row: row["at"])["id"]

    def read_rows(self, volume: str) -> set[str]:
        """Return a volume's rows. PostgreSQL opens its port a moment before it accepts queries."""
        body = {}

        def read() -> bool:
            body.update(self.observer.fetch(1, "GET", HOSTS[volume], "/rows")[1])
            return "rows" in body

        if not wait_for(read, 10):
            raise MachineCommandError(f"the rows of {volume} cannot be read: {body}")
        return set(body["rows"])

    def force_election(self) -> None:
        """Stop the leader's agent until another node leads."""
        leader = self.cluster.leader()
        pid = self.cluster.agent_process_id(leader)
        other = next(node for node in NODES if node != leader)
        os.kill(pid, signal.SIGSTOP)
        try:
            wait_for(
                lambda: self.get("status?stale=ok", other)["leader"] not in (f"node-{leader}", ""),
                30,
            )
        finally:
            os.kill(pid, signal.SIGCONT)
        wait_for(lambda: self.cluster.leader(leader) not in (leader, 0), 30)

    def elect(self, *candidates: int) -> None:
        """Force elections until one of these nodes leads."""
        for _ in range(30):
            if self.cluster.leader() in candidates:
                return
            self.force_election()
        raise MachineCommandError(f"none of the nodes {candidates} was elected")

    def disk_image(self, node: int) -> Path:
        return self.cluster.directory / f"disk-{node}.img"

    def mount_disk(self, node: int) -> None:
        options = "loop,noinit_itable,discard,errors=remount-ro"
        run("mount", "-o", options, self.disk_image(node), self.cluster.data_dir(node))

    def unmount_disk(self, node: int) -> None:
        if self.cluster.data_dir(node).is_mount():
            run("umount", "--lazy", self.cluster.data_dir(node))

    def _create_disk(self, node: int) -> None:
        self.disk_image(node).unlink(missing_ok=True)
        run("mkfs.ext4", "-q", "-m0", "-E", "lazy_journal_init=1", self.disk_image(node), DISK_SIZE)
        self.cluster.data_dir(node).mkdir(exist_ok=True)
        self.mount_disk(node)

    def make_disk_read_only(self, node: int) -> None:
        """Do what ext4 does after an I/O error."""
        assert self.cluster.data_dir(node).is_mount()
        run("mount", "-o", "remount,abort", self.cluster.data_dir(node))

    def cut_power(self, *nodes: int) -> None:
        """Stop the machines at once, and lose what they have not synced.

        The disk's image has only what its file system has written out, until it is unmounted.
        """
        self.lab.isolate(*nodes)  # A machine without power does not even refuse connections.
        for pid in (pid for node in nodes for pid in self.cluster.processes(node)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        for node in nodes:
            copy = self.cluster.directory / "power-cut.img"
            run("cp", "--sparse=always", self.disk_image(node), copy)
            self.cluster.power_off(node)
            self.unmount_disk(node)
            copy.replace(self.disk_image(node))
            self.mount_disk(node)

    def boot(self, node: int) -> None:
        self.lab.heal()
        if node not in self.cluster.agents:
            self.cluster.start_agent(node)
        if unpowered := set(NODES) - self.cluster.agents.keys():
            self.lab.isolate(*unpowered)

    def join_new_machine(self, node: int, via: int) -> None:
        """Join a machine with an empty disk under the name of a removed one."""
        self.unmount_disk(node)
        self._create_disk(node)
        self.lab.heal()
        self.cluster.join(node, via)

    def install(self) -> None:
        """Create the cluster, and deploy two releases, so that a rollback has a target."""
        for node in NODES:
            self._create_disk(node)
            # So that the hub sees the packets of a real wire.
            self.lab.run(node, ["ip", "link", "set", "eth0", "gso_max_segs", "1"])
        self.cluster.form_cluster(len(NODES))
        push_image(self.outside.registry_url, "postgres", "15", build_postgres_image(15))
        self._publish_app("base")
        key_file = self.cluster.directory / "key.txt"
        key_file.write_text(STORE_KEY)
        self.require("volume", "store", STORE, "--key-file", str(key_file))
        self.require("secret", "set", "hook", stdin=f"http://{OUTSIDE_HOST}:{OUTSIDE_PORT}/")
        self.require("secret", "set", "hook-key", stdin="a key")
        self._repository.mkdir()
        self._git("init", "-q", "-b", "main")
        for is_first in (True, False):
            self.push(migration_s=0)
            if is_first:
                self.require("git", "add", "app", f"{FORGE}/app", "--poll", "3s")
            self.require("git", "wait", "app", "--commit", self.commit)
        self.observer.start()

    def _publish_app(self, tag: str) -> None:
        app = Path(__file__).with_name("app.py")
        image = build_python_image(("psycopg", "typing_extensions.py"), (app,), tag)
        push_image(self.outside.registry_url, "app", tag, image)

    def _git(self, *args: str) -> str:
        identity = ("-c", "user.name=witness", "-c", "user.email=witness@example.com")
        command = ["git", "-C", self._repository, *identity, *args]
        return subprocess.check_output(command, env=GIT_ENV, text=True).strip()


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


@contextlib.contextmanager
def run_site(checkout: Path | None, logs: Path, is_mixed: bool = False) -> Iterator[Site]:
    """Run the site with the mill of `checkout`, or with this one. Agents log to `logs`.

    If `is_mixed`, only node-1 runs `checkout`.
    """
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mill-witness-")))
        lab = stack.enter_context(Lab(len(NODES)))
        outside = stack.enter_context(run_outside(lab, directory))
        observer = stack.enter_context(contextlib.closing(Observer(lab)))
        trees = dict.fromkeys(NODES[:1] if is_mixed else NODES, checkout) if checkout else {}
        # With a higher priority, the agents would starve their containers.
        cluster = ServerCluster(lab, directory, REGISTRY, trees=trees, agent_nice=0)
        site = Site(cluster, outside, observer)
        for node in NODES:
            (directory / f"agent-{node}.log").symlink_to(logs / f"node-{node}.log")
            stack.callback(site.unmount_disk, node)
        stack.callback(cluster.tear_down)
        site.install()
        yield site
