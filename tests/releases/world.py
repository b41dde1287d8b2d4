"""The state of one story: the cluster, its users, and what they have done and been told."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from itertools import permutations, product
from pathlib import Path
from typing import Any, NamedTuple

from reconciler.fsm.state import State
from tests.releases.cluster import ADMIN_TOKEN, ContainerStart, StoryCluster
from tests.releases.forge import FORGE_URL, Files, StoryCommit
from tests.releases.html import Element
from tests.releases.runtime import Version
from tests.releases.user import CommandResult, User
from tests.support.service_calls import find_callee

POLL_S = 2
QUIET_S = POLL_S + 0.5
"""If the log does not grow for this long, no poll is about to change anything."""
MAX_SETTLE_S = 300
CALL_INTERVAL_S = 0.1
COMMIT_RE = r"\b[0-9a-f]{7}(?:[0-9a-f]{33})?\b"
ROLES = ("web", "worker", "db")
STAGING_OPTIONS = "--environment staging --environment-host staging.example.com --var env=staging"

Deploy = dict[str, Any]
"""A deploy as the API lists it."""


class Violation(NamedTuple):
    """A broken invariant. `check` starts with the invariant's number, as in `1-service-label`."""

    check: str
    message: str


@dataclass
class SourceFacts:
    """What the story has done to a source, recorded independently of mill.

    `held`: the services of a rollback with a hold, or None; `held_since` is its deploy's number.
    `actions`: (service, kind, user) of
    each manual change. `failed_versions` and `failed_keys` were rolled back by mill, and the
    `undone_…` ones by a user. `may_retry`: a user has requested a retry that is not used up yet.
    `resumed`: the services of the last hold, if a user has ended it at the commit `released`.
    `suspended_since` is the number of the last deploy before a suspension, or None.
    """

    name: str
    mode: str = "a"
    held: set[str] | None = None
    held_since: int = 0
    approved: set[str] = field(default_factory=set)
    bypassed: set[str] = field(default_factory=set)
    actions: set[tuple[str, str, str]] = field(default_factory=set)
    failed_versions: set[tuple[str, Version]] = field(default_factory=set)
    failed_keys: set[str] = field(default_factory=set)
    undone_versions: set[tuple[str, Version]] = field(default_factory=set)
    undone_keys: set[str] = field(default_factory=set)
    may_retry: bool = False
    resumed: set[str] = field(default_factory=set)
    released: StoryCommit | None = None
    suspended_since: int | None = None


@dataclass
class ApprovedPlan:
    """What an approver saw: the plan's JSON and the text of the web UI, after `last_deploy`."""

    commit: str
    plan: dict[str, Any]
    page_text: str
    last_deploy: str


class StoryWorld:
    """A staging and a production source that follow one repository, with a first release."""

    def __init__(self, cluster: StoryCluster) -> None:
        self.cluster, self.forge = cluster, cluster.forge
        self.admin = self.ada = self.bob = User(cluster, "root", ADMIN_TOKEN)
        self.reader = User(cluster, "root", ADMIN_TOKEN, uses_follower=False)
        self.sources = {name: SourceFacts(name) for name in ("staging", "prod")}
        self.transcript: list[str] = []
        self.violations: list[Violation] = []
        self.suggestions: list[str] = []
        self.approved_plan: ApprovedPlan | None = None
        self.rollback_targets: dict[str, tuple[str, str]] = {}
        """The source and the commit of each rollback of a whole source, by deploy."""
        self.restores = 0
        self.check_result = "success"
        self.is_hurried = self.is_staging = False
        self.leader_kill_delay_s: float | None = None
        self._leader_kill: asyncio.Task[None] | None = None
        self._tags = dict.fromkeys(ROLES, 1)

    def set_up(self, files: Files) -> None:
        self.forge.push("Add the shop", files).check = "success"
        self.create_users()
        Path("alarm.mill").write_text('alarm "team" { slack = "chat" }')
        repository = f"{FORGE_URL}/team/app.git --forge gitea --forge-token forge"
        shop = repository + " --path shop" * bool(files.blog)
        for command in (
            "mill secret set forge token",
            f"mill secret set chat {FORGE_URL}/chat",
            "mill deploy alarm.mill",
            *["mill volume store /backups"] * files.has_database,
            f"mill git add staging {shop} --poll {POLL_S}s --suspended {STAGING_OPTIONS}",
            f"mill git add prod {shop} --poll {POLL_S}s --suspended",
            *[f"mill git add blog {repository} --poll {POLL_S}s --path blog"] * bool(files.blog),
            "mill git key staging",
            "mill git key prod",
            "mill git gate prod --checks test --after staging --approval",
            "mill git resume staging",
            "mill git resume prod",
        ):
            self.reader.read(command)
        self.cluster.wait(POLL_S)
        self.ada.read("mill git approve prod")
        self.sources["prod"].approved.add(self.forge.head.sha)
        self.settle()
        assert self.running_version(self.service_name("prod", "web")), "the first deploy has failed"
        if files.has_backend:
            self.cluster.loop.start_in(None, self._check_calls())

    async def _check_calls(self) -> None:
        """Let `web` and `worker` call each other, and report a call into another release."""
        index = 0
        while True:
            await asyncio.sleep(CALL_INTERVAL_S)
            state = next(iter(self.cluster.processes.values())).node.ledger.state
            if state.index != index:
                index = state.index
                for source, roles in product(self.sources, permutations(("web", "worker"))):
                    self._check_calls_to(state, *(self.service_name(source, r) for r in roles))

    def _check_calls_to(self, state: State, name: str, service: str) -> None:
        routed = self.cluster._list_routed_allocs().get(service, ())
        healthy = [a for a in state.active_allocs_of_service(service) if a.status == "healthy"]
        for caller in state.active_allocs_of_service(name):
            callee = find_callee(state, caller, service, routed)
            if caller.live and callee and not callee.live:
                self.report("2-calls", f"{caller.id} is live, but reaches {callee.id}")
            own = [a for a in healthy if not (a.live or a.standby) and a.deploy == caller.deploy]
            if own and caller.status == "healthy" and not caller.live and callee not in own:
                self.report("2-calls", f"{caller.id} does not reach {own[0].id} of its deploy")

    def create_users(self) -> None:
        self.ada, self.bob = self._create_user("ada"), self._create_user("bob")

    def service_name(self, source: str, role: str) -> str:
        project = self.forge.commits[0].files.project
        return "-".join(filter(None, (role, project, "staging" * (source == "staging"))))

    def list_services(self, source: str) -> list[str]:
        has_database = self.forge.head.files.has_database
        return [self.service_name(source, role) for role in ROLES if role != "db" or has_database]

    def source_of(self, service: str) -> SourceFacts:
        return self.sources["staging" if "staging" in service.split("-") else "prod"]

    def running_version(self, service: str) -> Version | None:
        """Return what a service runs, or None while it runs several versions or none."""
        versions = set(self.cluster.list_versions(service))
        return versions.pop() if len(versions) == 1 else None

    def snapshot_versions(self, source: str) -> dict[str, Version | None]:
        return {name: self.running_version(name) for name in self.list_services(source)}

    def version_in(self, files: Files, service: str) -> Version:
        """Return a service's version according to a commit and the source's current variables."""
        source, words = self.source_of(service), service.split("-")
        if "web" in words:
            return Version(files.web, source.mode, getattr(files, f"{source.name}_key"))
        return Version("v1" if "db" in words else files.worker)

    def is_version_of(self, commit: StoryCommit, service: str, version: Version) -> bool:
        """Return True if a commit describes this version, with any variables."""
        return self.version_in(commit.files, service)._replace(mode=version.mode) == version

    def list_deploys(self) -> list[Deploy]:
        """Return all deploys except those of the blog, oldest first."""
        deploys = self.reader.get_json("/v1/deploys?limit=200")["deploys"][::-1]
        return [deploy for deploy in deploys if deploy["origin"]["source"] != "blog"]

    def list_starts_of(self, deploy: Deploy) -> list[ContainerStart]:
        """Return the containers of a deploy's services that started while it ran."""
        from_s = datetime.fromisoformat(deploy["started_at"]).timestamp()
        names = {service["name"] for service in deploy["services"]}
        return [
            start
            for start in self.cluster.starts
            if start.service in names and from_s <= start.at_s <= from_s + (deploy["elapsed"] or 0)
        ]

    def is_held(self, source: str) -> bool:
        """Return True if a rollback has placed a hold, and the branch has not been reverted."""
        head, held = self.forge.head.files, self.sources[source].held
        return any(self.version_in(head, name) != self.running_version(name) for name in held or ())

    def next_tag(self, role: str, prefix: str = "v") -> str:
        self._tags[role] += 1
        return f"{prefix}{self._tags[role]}"

    def run(
        self, user: User, command: str, answer: Callable[[], str] | None = None
    ) -> CommandResult:
        """Run a command of the story, and record it with its output and its hints."""
        self.transcript.append(f"{user.name}$ {command}")
        self.schedule_leader_kill()
        result = user.run(command, answer)
        self.transcript += [f"    {line.strip()}" for line in result.text.splitlines()[-4:]]
        for hint in re.findall(r"^hint: (.*)", result.stderr, re.MULTILINE):
            self.suggestions += find_commands(hint)
        return result

    def click(self, user: User, page: str, form: Element, **fields: str) -> bool:
        """Submit a form of the web UI, and return True if it was accepted."""
        self.transcript.append(f'{user.name} clicks "{label_of(form)}" on {page}')
        self.schedule_leader_kill()
        response = user.submit(form, **fields)
        if response.status_code != 303:
            words = re.sub(r"(?s)^.*<main[^>]*>|<[^>]*>", " ", response.text).split()
            self.transcript.append(f"    error: {' '.join(words[:30])}")
        return response.status_code == 303

    def schedule_leader_kill(self) -> None:
        """Start the delay of a preceding `kill-leader` step, once the user's action begins."""
        delay_s, self.leader_kill_delay_s = self.leader_kill_delay_s, None
        if delay_s is not None:
            self._leader_kill = self.cluster.loop.start_in(None, self.cluster.kill_leader(delay_s))

    def report(self, check: str, message: str) -> None:
        self.violations.append(Violation(check, message))

    def wait_until_idle(self) -> None:
        """Wait for a leader, and for the end of all deploys."""
        for _ in range(10 * MAX_SETTLE_S):
            if self._is_idle():
                return
            self.cluster.wait(0.1)
        raise TimeoutError(f"a deploy still runs after {MAX_SETTLE_S} s")

    def settle(self) -> None:
        """Wait until nothing changes any more or, in a hurry, until a deploy has just switched."""
        if self.is_staging:
            return
        quiet_s, log = 0.0, self.cluster.log
        interval_s, enough_s = 0.5, 0.5 if self.is_hurried else QUIET_S
        for _ in range(2 * MAX_SETTLE_S):
            length = len(log.entries)
            self.cluster.wait(interval_s)
            is_quiet = len(log.entries) == length and self._is_idle()
            is_quiet = is_quiet and (self.is_hurried or not self._is_watching())
            quiet_s = quiet_s + interval_s if is_quiet else 0.0
            if quiet_s >= enough_s:
                return
        self.report("0-never-settles", f"the log still grows after {MAX_SETTLE_S} s")

    def _is_watching(self) -> bool:
        if self.forge.head.files.has_default_watch:
            return self.cluster.has_watch
        return self.cluster.has_standby

    def _is_idle(self) -> bool:
        return self.cluster.is_idle and (self._leader_kill is None or self._leader_kill.done())

    def _create_user(self, name: str) -> User:
        token = self.reader.read_json(f"mill token create --name {name}")["token"]
        return User(self.cluster, name, token)


def find_commands(text: str) -> list[str]:
    """Return the mill commands in a hint, except those with a placeholder to fill in."""
    commands = re.findall(r"(?:^|: |\(|see |run |or )(mill [a-z][^;,()\n]*)", text)
    return [command.rstrip(". ") for command in commands if not re.search(r"[A-Z]{2}", command)]


def label_of(form: Element) -> str:
    return next(form.find_all("button")).text


def find_form(page: Element, action_pattern: str) -> Element | None:
    forms = page.find_all("form")
    return next(
        (f for f in forms if re.search(action_pattern, f.attributes.get("action", ""))), None
    )
