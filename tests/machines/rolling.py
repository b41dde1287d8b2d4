"""Upgrade a cluster node by node while it is under load.

`make soak` runs this with three machines, up and back down: `python -m tests.machines.rolling`.
An optional argument names the commit or tag to start from; the default is the oldest peer.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from reconciler.executor.agent.logfile import read_last_lines
from tests.machines.callers import assert_no_write_lost, background_clients
from tests.machines.cluster import ROOT, LabCluster, create_demo_registry, lab_cluster
from tests.upgrade.versions import OLDEST_PEER_COMMIT, create_next_version, extract_release

MANIFEST = """
service "web" {
  image = "REG/web:v1"
  port = 3000; replicas = 2; cpu = 0.1; memory = "64M"
  env { ROUND = "0" }
  health { path = "/health" }
  route "app.example.com" { path = "/" }
}
service "steady" {
  image = "REG/web:v1"
  port = 3000; replicas = 2; cpu = 0.1; memory = "64M"
  env { LOG_EVERY_MS = "20" }
  health { path = "/health" }
}
"""
OTHER_MANIFEST = """
service "other" {
  image = "REG/web:v1"
  port = 3000; cpu = 0.1; memory = "64M"
  env { ROUND = "0" }
  health { path = "/health" }
}
"""
BUILT_MANIFEST = """
service "built" {
  build { context = "." }
  port = 3000; cpu = 0.1; memory = "64M"; watch = "2s"
  health { path = "/health" }
  route "built.example.com" { }
}
"""
EXPECTED_WARNINGS = (
    "the nodes run different versions of mill",
    "container traffic between nodes is not encrypted",
    "source held is held after a rollback",
    "the images of built exist only in this cluster",
)
"""Prefixes of the warnings that docs/reference/machines.md says to expect around an upgrade."""


@dataclass
class SteadyLoad:
    """Background load during an upgrade: HTTP requests from outside and DNS queries from
    containers.
    """

    machines: LabCluster
    running: list[tuple[subprocess.Popen[bytes], Path]] = field(default_factory=list)

    def spawn_reader(self, name: str, number: int, *args: str) -> None:
        """Start one of the programs in `steady.py` on a machine."""
        log = self.machines.directory / f"{name}.steady"
        program = ["env", "-C", str(ROOT), sys.executable, "-m", "tests.machines.steady", *args]
        self.running.append((self.machines.lab.spawn(number, program, log), log))

    def kill_reader(self) -> dict[str, dict[str, Any]]:
        """Stop the programs and return their results by name."""
        results = {}
        for process, log in self.running:
            process.send_signal(signal.SIGTERM)
            code, output = process.wait(60), log.read_text()
            assert code == 0, f"{log.stem} ended with {code}: {output[-3000:]}"
            results[log.stem] = json.loads(output.splitlines()[-1])
        self.running.clear()
        return results


def replace_agent(machines: LabCluster, number: int, tree: Path) -> None:
    """Stop a node's agent, and start that of the version in `tree`."""
    machines.signal_agent(number, signal.SIGTERM)
    assert machines.agents.pop(number).wait(90) == 0, machines.agent_log(number)[-3000:]
    machines.trees[number] = tree
    machines.start_agent(number)


def upgrade_node(machines: LabCluster, number: int, tree: Path) -> None:
    """Upgrade a node as docs/reference/machines.md describes: stop the agent, replace mill, start
    and check.
    """
    before = machines.containers(number)
    replace_agent(machines, number, tree)
    machines.wait_until(lambda: is_cluster_healthy(machines, number))
    after = machines.containers(number)  # a container that a deploy replaced may have exited by now
    assert after.items() <= before.items(), f"restarted on node-{number}: {before} {after}"


def is_cluster_healthy(machines: LabCluster, via: int) -> bool:
    """Return True if there is a leader and all nodes are ready. Fails on unexpected warnings."""
    status = machines.get_json(via, "status")
    warnings = [
        text for text in status.get("warnings", ()) if not text.startswith(EXPECTED_WARNINGS)
    ]
    assert not warnings, warnings
    return status["leader"] is not None and all(
        node["status"] == "ready" and node["last_seen"] for node in status["nodes"]
    )


def upgrade_order(machines: LabCluster, count: int) -> list[int]:
    """Return the machine numbers with the followers first and the leader last."""
    leader = machines.leader()
    return [number for number in range(1, count + 1) if number != leader] + [leader]


def form_cluster_at_version(machines: LabCluster, count: int, tree: Path) -> None:
    """Form a cluster that runs the mill version in `tree`, and deploy MANIFEST."""
    machines.trees = dict.fromkeys(range(1, count + 1), tree)
    machines.form_cluster(count)
    machines.deploy_successfully(1, MANIFEST)


@contextlib.contextmanager
def under_load(machines: LabCluster, count: int) -> Iterator[dict[str, dict[str, Any]]]:
    """Keep the cluster under load, then assert that nothing failed, was lost or restarted.

    The yielded dictionary receives the statistics when the block exits.
    """
    steady = {
        alloc: row for alloc, row in machines.allocations().items() if row["service"] == "steady"
    }
    load, results = SteadyLoad(machines), dict[str, dict[str, Any]]()
    addresses = [machines.lab.machine(number).address for number in range(1, count + 1)]
    load.spawn_reader("requests", 0, "requests", *addresses)
    for alloc, row in steady.items():
        number = int(row["node"].removeprefix("node-"))
        layout = machines.installation(number).load_config().network_layout
        load.spawn_reader(
            f"names-{alloc}",
            number,
            "names",
            layout.gateway,
            "web.mill",
            layout.container_netns_path(alloc),
        )
    with background_clients(machines, (count,), "rolling") as clients:
        yield results
    now = machines.allocations()
    for alloc, row in steady.items():
        same = ("node", "started_at", "restarts", "address")
        assert {key: now[alloc][key] for key in same} == {key: row[key] for key in same}
    results.update(load.kill_reader())
    failures = {name: row["failures"][:5] for name, row in results.items() if row["failures"]}
    assert not failures, failures
    assert_no_write_lost(machines, 1, *clients.values())
    assert clients[count].failed_requests() == []
    for alloc, row in steady.items():
        lines = read_last_lines(
            machines.data_dir(int(row["node"].removeprefix("node-"))) / "logs" / alloc, 100_000
        )
        ticks = [int(line.line.split()[1]) for line in lines if line.line.startswith("tick ")]
        assert ticks == list(range(ticks[0], ticks[0] + len(ticks))), f"{alloc} lost lines"
        results[f"lines-{alloc}"] = {"sent": len(ticks), "failures": []}


def deploy_concurrently(machines: LabCluster, number: int, round_: int) -> None:
    """Deploy new versions of two manifests at once."""
    other = machines.directory / "other.mill"
    turn = f'ROUND = "{round_}"'
    other.write_text(OTHER_MANIFEST.replace("REG", machines.registry).replace('ROUND = "0"', turn))
    with ThreadPoolExecutor(1) as pool:
        concurrent = pool.submit(machines.run_mill, number, "deploy", "-f", str(other))
        first = machines.deploy(number, MANIFEST.replace('ROUND = "0"', turn))
    results = [first, concurrent.result()]
    codes = sorted(result.returncode for result in results)
    assert codes == [0, 0], [result.stdout + result.stderr for result in results]
    print(f"  two deploys at once ended with {codes}", flush=True)


def release_with_watch_and_build(machines: LabCluster, via: int, round_: int) -> None:
    """Deploy a built service from git, and wait until its watch has passed."""
    directory = machines.directory / "source-built"
    is_new = not directory.exists()
    directory.mkdir(exist_ok=True)
    (directory / "app.mill").write_text(BUILT_MANIFEST.replace("REG", machines.registry))
    (directory / "Dockerfile").write_text(f"FROM {machines.registry}/web:v1\nENV ROUND={round_}\n")
    commit = commit_directory(directory, round_)
    if is_new:
        machines.mill(via, "git", "add", "built", f"file://{directory}", "--poll", "1s")
    machines.mill(via, "git", "wait", "built", "--commit", commit, timeout_s=300)
    machines.wait_until(
        lambda: sum(row["service"] == "built" for row in machines.allocations(via).values()) == 1
    )


def commit_directory(directory: Path, round_: int) -> str:
    """Commit all files of a directory to its repository, and return the commit."""
    git = ["git", "-C", str(directory), "-c", "user.name=Ada", "-c", "user.email=a@example.com"]
    for words in ("-c init.defaultBranch=main init -q", "add .", f"commit -q -m round-{round_}"):
        subprocess.run([*git, *words.split()], check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()


@dataclass
class PausedSources:
    """The sources `suspended` and `held`, each with a commit that it must not deploy."""

    machines: LabCluster
    live: dict[str, str] = field(default_factory=dict)

    def push(self, name: str, round_: int) -> str:
        directory = self.machines.directory / f"source-{name}"
        directory.mkdir(exist_ok=True)
        text = OTHER_MANIFEST.replace("REG", self.machines.registry).replace("other", name)
        (directory / "app.mill").write_text(text.replace('ROUND = "0"', f'ROUND = "{round_}"'))
        return commit_directory(directory, round_)

    def pause(self) -> None:
        """Add and pause the sources."""
        for name in ("suspended", "held"):
            self.live[name] = self.push(name, 0)
            url = f"file://{self.machines.directory}/source-{name}"
            self.machines.mill(1, "git", "add", name, url, "--poll", "1s")
            self.machines.mill(1, "git", "wait", name, "--commit", self.live[name])
        self.machines.mill(1, "git", "wait", "held", "--commit", self.push("held", 1))
        self.machines.mill(1, "git", "rollback", "held")
        self.machines.mill(1, "git", "suspend", "suspended")
        for name in self.live:
            self.push(name, 2)

    def check(self, via: int) -> None:
        for name, commit in self.live.items():
            source = self.machines.mill_json(via, "git", "show", name)
            assert (source["status"], source["applied"]) == (name, commit), source

    def resume(self) -> None:
        for name in self.live:
            commit = self.push(name, 3)
            self.machines.mill(1, "git", "resume", name)
            self.machines.mill(1, "git", "wait", name, "--commit", commit)
            print(f"the source {name} stayed {name}, and deployed once it was resumed", flush=True)


def main() -> None:
    """Upgrade three machines from a release to this version and a later one, then go back."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.machines.rolling", description=main.__doc__
    )
    parser.add_argument(
        "release",
        nargs="?",
        default=OLDEST_PEER_COMMIT,
        help="the commit or tag to start from (default: %(default)s, the oldest supported peer)",
    )
    release = parser.parse_args().release
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        try:
            release_tree = extract_release(directory, release)
        except pytest.skip.Exception as missing:
            parser.error(str(missing))
        images = create_demo_registry(directory / "images")
        newer = create_next_version(directory)
        with lab_cluster(3, directory / "lab", images) as machines:
            form_cluster_at_version(machines, 3, release_tree)
            sources = PausedSources(machines)
            sources.pause()
            with under_load(machines, 3) as results:
                for round_, tree in enumerate((ROOT, newer, ROOT)):
                    for turn, number in enumerate(upgrade_order(machines, 3)):
                        upgrade_node(machines, number, tree)
                        print(f"node-{number} runs {tree.name}", flush=True)
                        deploy_concurrently(machines, number, 3 * round_ + turn + 1)
                        sources.check(number)
            sources.resume()
            for label, figures in results.items():
                print(
                    label,
                    {key: value for key, value in figures.items() if key != "failures"},
                    "none failed",
                )


if __name__ == "__main__":
    main()
