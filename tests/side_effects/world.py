"""A cluster in which much has happened since the first deploy, and all that can be seen of it."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import msgspec

from reconciler.edge.routing_table import build_edge_routing_table
from tests.releases.cluster import ADMIN_TOKEN
from tests.releases.forge import FORGE_URL, SOPS_FILES
from tests.releases.runtime import FIRST_KEY, OTHER_KEY
from tests.releases.user import User
from tests.side_effects.outside import Registry, run_git

APP_IMAGE = "registry.test/app:1"
REPOSITORY = f"{FORGE_URL}/team/app.git --poll 1h"
QUICK = 'bake = "100ms"; health { command = ["check"]; interval = "1h" }'
SHOP = """\
variables {
  env      = "dev"
  mode     = "sandbox"
  replicas = 1
}
secret "api.key" { from = "secrets.${var.env}.yaml" }
service "web" {
  image    = "registry.test/app:1"
  port     = 80
  replicas = var.replicas
  QUICK
  env { MODE = var.mode; API_KEY = "${secret(api.key)}"; WEB = "1" }
  route "shop.example.com" { }
}
service "worker" {
  image    = "registry.test/app:1"
  replicas = 1
  QUICK
  env { WORKER = "1" }
}
task "migrate" {
  image = "registry.test/app:1"
  run   = "before"
  env { MODE = var.mode; SCHEMA = "1" }
}
task "report" { image = "registry.test/app:1"; schedule = "0 3 1 1 *" }
service "site" {
  build { context = "site" }
  QUICK
}
"""
DATABASE = """\
variables { cache = "small" }
service "db" {
  image = "registry.test/db:15"
  QUICK
  env { CACHE = var.cache; DB = "1" }
  volume "data" {
    path = "/data"
    size = "1Gi"
    backup { schedule = "0 3 1 1 *" }
  }
}
"""
BLOG = 'project = "blog"\nservice "wiki" { image = "registry.test/app:1"; QUICK }\n'
FILES = {
    "shop/app.mill": SHOP,
    "shop/db.mill": DATABASE,
    "shop/site/Dockerfile": "FROM registry.test/base:1\nCOPY . /\n",
    "shop/site/index.html": "first page",
    "shop/secrets.dev.yaml": SOPS_FILES[OTHER_KEY].decode(),
    "shop/secrets.prod.yaml": SOPS_FILES[FIRST_KEY].decode(),
    "blog/blog.mill": BLOG,
    "blog/alarm.mill": 'alarm "team" { slack = "chat" }\n',
}
LISTS = (
    *("services", "tasks", "sources", "secrets", "volumes"),
    *("nodes", "tokens", "folders", "registries"),
)
PASSIVE_FIELDS = {
    "container": {"term", "address", "yields_memory"},
    "services": {"allocations"},
    "tasks": {"last"},
    "nodes": {"last_seen", "allocations", "cpu", "memory"},
    "sources": {"next_poll", "watch", "watch_until"},
    "tokens": {"last_used"},
}
"""Fields that follow the clock, apply only until a switch, or repeat what the containers show."""

Observation = dict[str, Any]
"""Values by `NAME:KIND.FIELD`, such as `web:container.env` or `prod:sources.applied`."""


class World:
    """The cluster with an admin, whose `checkout` is a clone of the repository."""

    def __init__(self, cluster: Any, registry: Registry) -> None:
        self.cluster, self.registry = cluster, registry
        self.admin = User(cluster, "root", ADMIN_TOKEN)
        self.reader = User(cluster, "root", ADMIN_TOKEN, uses_follower=False)
        self.checkout: Path = cluster.directory / "checkout"
        self.live = self.waiting = ""
        run_git(cluster.directory, "init", "-qb", "main", "checkout")
        self.git("remote", "add", "origin", str(cluster.directory / "app.git"))

    def set_up(self) -> None:
        """Deploy production, staging, a preview and a project. Then move every tag, and let a
        commit wait for approval. The checkout is at the live commit.
        """
        self.write(FILES)
        self.live = self.push("Add the shop")
        self.git("push", "-q", "origin", "HEAD:refs/heads/idea")
        shop = f"{REPOSITORY} --path shop --suspended"
        self.run(
            f"mill secret set chat-blog {FORGE_URL}/chat",
            "mill volume store /backups",
            "mill deploy ../blog",
            f"mill git add prod {shop} --var env=prod --var mode=live --var replicas=2 "
            "--var cache=large",
            f"mill git add staging {shop} --environment staging --var mode=test "
            "--environment-host staging.example.com",
            *(
                f"mill git {verb} {name}"
                for verb in ("key", "resume")
                for name in ("prod", "staging")
            ),
            "mill git previews prod --host '*.preview.example.com' --secrets api.key "
            "--volumes empty",
            "mill git gate prod --approval",
        )
        self.registry.move_tags()
        self.edit("shop/app.mill", 'SCHEMA = "1"', 'SCHEMA = "2"')
        self.waiting = self.push("Add the tax")
        self.run("mill git sync prod", "mill git sync staging")
        self.git("checkout", "-q", self.live)
        self.registry.move_tags()
        seen = self.observe()
        assert seen["prod:sources.status"] == "gated"
        for name in ("web", "site", "web-staging", "web-idea", "wiki-blog"):
            assert f"{name}:container.alloc" in seen, self.run("mill git list")

    def git(self, *arguments: str) -> str:
        return run_git(self.checkout, *arguments)

    def write(self, files: Mapping[str, str]) -> None:
        for name, text in files.items():
            (self.checkout / name).parent.mkdir(parents=True, exist_ok=True)
            (self.checkout / name).write_text(text.replace("QUICK", QUICK))

    def edit(self, name: str, old: str, new: str) -> None:
        text = (self.checkout / name).read_text()
        assert old in text
        self.write({name: text.replace(old, new)})

    def push(self, subject: str) -> str:
        """Commit the checkout's files on top of the branch, which undoes any other commit."""
        if self.waiting:
            self.git("reset", "-q", "--soft", "origin/main")
        self.git("add", "-A")
        self.git("commit", "-qm", subject, "--allow-empty")
        self.git("push", "-q", "origin", "HEAD:refs/heads/main")
        return self.git("rev-parse", "HEAD")

    def release(self, subject: str = "Change the shop") -> str:
        """Push and approve the checkout's files, and return the record of production's deploy."""
        self.live = self.push(subject)
        self.run("mill git sync prod", "mill git approve prod")
        self.run(f"mill git wait prod --commit {self.live} --timeout 1m", may_fail=True)
        source = self.reader.get_json("/v1/sources/prod")
        assert source["applied"] == self.live, source["reason"]
        return self.reader.read("mill deploy-show")

    def deploy(self, way: str) -> str:
        """Deploy the checkout's files as a `commit` or a `hotfix`, and return the record."""
        if way == "commit":
            return self.release()
        self.run("mill deploy --yes")
        return self.reader.read("mill deploy-show")

    def run(self, *commands: str, user: User | None = None, may_fail: bool = False) -> str:
        """Run commands in the shop's directory, wait for their effects, and return the output."""
        output = ""
        for command in commands:
            with contextlib.chdir(self.checkout / "shop"):
                result = (user or self.admin).run(command)
            assert may_fail or result.code == 0, f"{command}: {result.text}"
            output += result.text
            self.settle()
        return output

    def create_user(self, name: str, options: str = "") -> User:
        token = self.reader.read_json(f"mill token create --name {name} {options}")["token"]
        return User(self.cluster, name, token)

    def settle(self) -> None:
        for _ in range(300):
            length = len(self.cluster.log.entries)
            self.cluster.wait(1.0)
            assert not self.cluster.loop.errors, self.cluster.loop.errors[0]
            is_quiet = length == len(self.cluster.log.entries) and self.cluster.is_idle
            if is_quiet and not self._awaits_default_watch():
                return
        raise TimeoutError("the cluster still changes after 300 s")

    def _awaits_default_watch(self) -> bool:
        """Return True if a gate waits for the minute that follows a deploy to its stage."""
        state = self.cluster.processes[self.cluster.log.leader].node.ledger.state
        stages = {source.gates.after for source in state.sources.values() if source.gates}
        return any(
            deploy.has_default_watch and deploy.origin.source in stages - {""}
            for deploy in state.deploys_in_post_deploy_watch()
        )

    def observe(self) -> Observation:
        """Return the containers and task runs as the runtime got them, the routes and the lists."""
        seen: Observation = {}

        def add(name: str, kind: str, fields: Mapping[str, object]) -> None:
            for field in fields.keys() - PASSIVE_FIELDS.get(kind, set()):
                seen.setdefault(f"{name}:{kind}.{field}", set()).add(str(fields[field]))

        for runtime in self.cluster.runtimes.values():
            for request in runtime.list_running():
                add(request.service, "container", describe_container(request))
            for request in runtime.task_runs:
                add(request.service, "runs", {"alloc": request.alloc, "digest": request.digest})
        state = self.cluster.processes[self.cluster.log.leader].node.ledger.state
        table = build_edge_routing_table(state)
        for host in table.hosts:
            for route in host.paths:
                add(route.service, "edge", {"routes": (host.host, route)})
        for port in table.ports:
            add(port.service, "edge", {"ports": port})
        for name, receiver in (state.alarms | state.log_exports).items():
            add(name, "receiver", msgspec.structs.asdict(receiver.spec))
        for kind in LISTS:
            for row in self.reader.get_json(f"/v1/{kind}")[kind]:
                for field in row.keys() - PASSIVE_FIELDS.get(kind, set()):
                    seen[f"{row.get('name') or row['id']}:{kind}.{field}"] = row[field]
        return seen

    @contextlib.contextmanager
    def expect(self, must: str = "", may: str = "") -> Iterator[None]:
        """Fail unless the block changes all that `must` matches, and else only what `may` does."""
        before = self.observe()
        yield
        problems = list_problems(before, self.observe(), must, may)
        assert not problems, "\n".join(problems)


def describe_container(request: Any) -> dict[str, object]:
    """Return a container's settings, without those that differ in each allocation or at first."""
    return msgspec.structs.asdict(request) | {
        "env": [item for item in request.env if item.key not in ("MILL_ALLOC", "MILL_NODE")],
        "mounts": [msgspec.structs.replace(mount, new=False) for mount in request.mounts],
        "probe": msgspec.structs.replace(request.probe, deadline_ms=0),
    }


def expand_patterns(text: str) -> Iterator[str]:
    """Yield the glob patterns of a text, with `{a,b}` expanded as in a shell."""
    for pattern in text.split():
        if match := re.search(r"{(.*?)}", pattern):
            for choice in match[1].split(","):
                yield from expand_patterns(pattern.replace(match[0], choice, 1))
        else:
            yield pattern


def list_problems(before: Observation, after: Observation, must: str, may: str) -> list[str]:
    changed = sorted(key for key in before | after if before.get(key) != after.get(key))
    allowed = list(expand_patterns(f"{must} {may}"))
    problems = [
        f"{key} changed from {before.get(key)!s:.70} to {after.get(key)!s:.70}"
        for key in changed
        if not any(fnmatchcase(key, pattern) for pattern in allowed)
    ]
    return problems + [
        f"{pattern} did not change"
        for pattern in expand_patterns(must)
        if not any(fnmatchcase(key, pattern) for key in changed)
    ]


def in_history(names: str) -> str:
    """Return the patterns for the records of a change to some of production's workloads."""
    return (
        f"{{{names}}}:{{services,tasks}}.{{revision,commit,subject,release,diverged}} "
        "prod:sources.{applied,conditions,gated,head,hold,out_of_sync,differences,reason,release,"
        "next_release,next_step,obstacles,release_command,rollback_to,running,since,status} "
    )
