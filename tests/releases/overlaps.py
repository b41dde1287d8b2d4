"""The table of overlaps: each cell runs a command or an event during one phase of a release.

No cell has an expected result. Each checks three rules against what the containers run:

1. No surprise: a command does what it showed its user, or refuses.
2. Progress: a good head goes live. It needs a person only for an approval, or to end something that
   a person began.
3. Advice works: an advised command ends the state that it describes, and brings no bug back.

Neighbouring cells alternate between an explicit watch and the default one.

    python -m tests.releases.overlaps [-v] [--watch default] ['gated/migrating/*/hotfix' ...]
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import re
import sys
import tempfile
from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.releases import maintenance
from tests.releases.ordinary_stack import PARTS, WATCH_S, Changes, Fault, Stack
from tests.releases.plain_site import WATCH_PERIODS_S, running_watched_stack
from tests.releases.world import COMMIT_RE

GATES = {"single": "", "gated": "--after staging --approval"}
FAULTY_WORKLOADS = {
    "building": "build",
    "migrating": "migrate",
    "beside": "web",
    "in-place": "db",
    "watched": "web",
    "gate": "web",
    "rolling-back": "db",
}
"""The phases of a release, each with the workload that decides its fate."""
FAULT_KINDS = {"succeed": None, "fail": "crash", "hang": "hang"}
FAULT_S = 40
"""A fault ends this long after the event, so a command may wait for a release that recovers."""
ADVICE_RE = r"mill (?:hotfix (?:discard|resolve)|restart|git (?:release|resume|sync)) [\w -]*\w"
MAX_ADVICE_STEPS = 6


class Cell(NamedTuple):
    layout: str
    phase: str
    fate: str
    event: str

    def __str__(self) -> str:
        return "/".join(self)

    def choose_watch(self) -> str:
        """Return the default or an explicit watch. Neighbouring cells get different ones."""
        dimensions = zip((GATES, FAULTY_WORKLOADS, FAULT_KINDS, EVENTS), self, strict=True)
        position = sum([*values].index(value) for values, value in dimensions)
        return [*WATCH_PERIODS_S][position % 2]


class CellRun:
    """Production has run `v1`, runs `v2`, and is getting `v3` when the event comes.

    `served` has the versions that each service has served since, in order. `may_lose` are the
    changes that a user or a fault has given mill a reason to take away. `rolled_back` are those
    that may return only with the change `good`.
    """

    def __init__(self, stack: Stack, cell: Cell) -> None:
        self.stack = stack
        self.cell = cell
        self.part = "db" if FAULTY_WORKLOADS[cell.phase] == "db" else "app"
        self.services = [name for name, part in PARTS.items() if part == self.part]
        self.commits = {stack.git("rev-parse", "HEAD")[:7]: stack.read_checkout()}
        self.served: dict[str, list[Changes]] = {name: [] for name in PARTS}
        self.may_lose: set[str] = set()
        self.rolled_back: set[str] = set()
        self.surprises: list[str] = []
        self.uncommitted_fixes: set[str] = set()
        """The parts whose hotfixes the branch lacks."""
        self.may_need_person = False
        self.may_kill_tasks = False

    def play(self) -> None:
        stack = self.stack
        self._push("v2", "app", "blog", "db")
        self._approve_after_staging()
        stack.wait_until(lambda: stack.is_serving("web", "v2"), "v2 serves")
        stack.settle()
        self._start_release()
        stack.cluster.loop.start_in(None, self._observe())
        stack.cluster.loop.call_later(FAULT_S, stack.faults.clear)
        EVENTS[self.cell.event](self)
        self._settle()
        stack.faults.clear()
        self._commit_fix_in_another_form()
        self._push("good", self.part)
        self._follow_advice()

    # The release

    def _push(self, change: str, *parts: str) -> None:
        commit = self.stack.push(change, *parts)
        self.commits[commit[:7]] = self.stack.read_checkout()

    def _needs_only_approval(self) -> bool:
        gates = self.stack.show().get("gated", {}).get("gates", ())
        return [gate["gate"] for gate in gates if not gate["open"]] == ["approval"]

    def _approve_after_staging(self) -> None:
        if GATES[self.cell.layout]:
            self.stack.settle()
            assert self.stack.run("mill git approve prod").code == 0

    def _start_release(self) -> None:
        stack = self.stack
        _, phase, fate, event = self.cell
        parts = [self.part, "blog"]
        if event in ("discard", "resolve", "hotfix-then-discard"):
            self.deploy_hotfix("--hold", parts.pop())
        elif event == "discard-replaced":
            self.deploy_hotfix()
            self._commit_fix_in_another_form()
        self._push("v3", *parts)
        if phase not in ("building", "gate"):
            self._approve_after_staging()
        workload = FAULTY_WORKLOADS[phase]
        change = "v3"
        if phase == "rolling-back":  # the fate is that of the old version's return
            stack.faults[workload, "v3"] = Fault("crash")
            change = "v2"
        if kind := FAULT_KINDS[fate]:
            after_s = WATCH_S / 2 if phase in ("watched", "gate") else 1.5
            stack.faults[workload, change] = Fault(kind, after_s)
        if stack.faults:
            self.may_lose |= {"v3", "v4"}
        conditions = {
            "building": lambda: stack.builds,
            "watched": lambda: stack.is_serving("web", "v3") and stack.cluster.is_idle,
            "gate": lambda: stack.is_serving("web-staging", "v3") and stack.cluster.is_idle,
        }
        stack.wait_until(conditions.get(phase, partial(stack.has_container, workload, "v3")), phase)
        if phase == "rolling-back":
            stack.wait_until(lambda: self._find_last_deploy()["outcome"] == "rolling_back", phase)

    def _find_last_deploy(self) -> dict[str, str]:
        return self.stack.reader.get_json("/v1/deploys?limit=1")["deploys"][0]

    def _commit_fix_in_another_form(self) -> None:
        """Edit the checkout as a squash does that others have changed too."""
        if "app" in self.uncommitted_fixes:
            (self.stack.checkout / "app" / "fix").write_text("the fix, reformatted\n")
        self.stack.edit("fix.reformatted", *self.uncommitted_fixes - {"app"})
        self.uncommitted_fixes.clear()

    # The events

    def push_to_same_service(self) -> None:
        self._push("v4", self.part)

    def push_to_other_service(self) -> None:
        self._push("v4", "app" if self.part == "db" else "db")

    def push_revert(self) -> None:
        self.may_lose.add("v3")
        self.stack.git("revert", "--no-commit", "HEAD")
        self._push('Revert "v3"')

    def deploy_hotfix(
        self,
        options: str = "",
        part: str = "",
        change: str = "fix",
        answer: Callable[[], str] | None = None,
    ) -> None:
        stack = self.stack
        part = part or self.part
        self.uncommitted_fixes.add(part)
        branch = stack.git("branch", "--show-current")
        stack.git("checkout", "-q", stack.show()["applied"])
        stack.edit(change, part)
        stack.git("add", "-A")
        if answer:  # a commit that the source does not run makes the command ask
            stack.git("checkout", "-qb", "hotfix")
            stack.git("commit", "-qm", "Fix it")
        if stack.run(f"mill deploy {options} {'' if answer else '--yes'}", answer).code == 0:
            self.may_need_person = True
            if "--detach" not in options:
                self._expect(stack.read_checkout(), "the hotfix")
        stack.git("checkout", "-qf", branch)

    def roll_back(self, command: str) -> None:
        stack = self.stack
        command = command.format(first=next(iter(self.commits)), services=" ".join(self.services))
        has_seen_v3 = any(
            "v3" in start.version.tag and "staging" not in start.service
            for start in stack.cluster.starts
        )
        plan = stack.run(f"{command} --dry-run")
        may_lose = set(self.may_lose)
        self.may_lose |= {"v3"} if has_seen_v3 and "--to" not in command else {"v2", "v3"}
        result = stack.run(command)
        if result.code:
            self.may_lose = may_lose
            if advice := re.search(rf"({COMMIT_RE})[^;]*: (mill cancel d-\d+)", result.stderr):
                assert self.cancel(advice[2]), f"rule 3: {advice[2]} is refused"
                self._expect(self.commits[advice[1]], advice[2])
            return
        assert plan.code == 0, "rule 1: the rollback ran, although its dry run was refused"
        shown = self.commits[re.findall(f"back to ({COMMIT_RE})", plan.text)[0]]
        names = PARTS if "git" in command else self.services
        self._expect({name: shown[name] for name in names}, "the rollback's plan")
        self.may_need_person = "git" in command or "--hold" in command
        if self.may_need_person:
            self._record_served()
            self.rolled_back = {"v2", "v3"} - shown[self.services[0]]

    def discard(self, service: str = "") -> None:
        service = service or self.services[0]
        self.may_lose.add("fix")
        if self.stack.run(f"mill hotfix discard {service}").code == 0:
            self._settle()
            committed = {versions[service] for versions in self.commits.values()}
            remaining = self.stack.list_serving(service) - committed
            assert not remaining, "rule 1: the discarded hotfix still runs"

    def resolve(self) -> None:
        self._commit_fix_in_another_form()
        self._push("Fix the blog")
        self.may_need_person = self.stack.run("mill hotfix resolve blog").code != 0

    def cancel(self, command: str = "") -> bool:
        self.may_kill_tasks = True
        self.may_lose.add("v3")
        if self.stack.run(command or f"mill cancel {self._find_last_deploy()['id']}").code:
            return False
        self._settle()
        assert not self.stack.is_serving(self.services[0], "v3"), "rule 1: a cancelled release runs"
        return True

    def restart(self) -> None:
        service = self.services[0]
        count = len(self.stack.cluster.starts)
        if self.stack.run(f"mill restart {service}").code == 0:
            started = [start.service for start in self.stack.cluster.starts[count:]]
            assert service in started, "rule 1: the restart has started no container"

    def maintain_machine(self, operation: Callable[[Stack, str], object]) -> None:
        """Reboot, drain or remove the machine on which the release's fate is decided."""
        stack = self.stack
        workload = FAULTY_WORKLOADS[self.cell.phase].replace("build", "web")
        if self.cell.phase == "gate":
            workload += "-staging"
        nodes = maintenance.list_nodes(stack, workload, "v3")
        nodes += maintenance.list_nodes(stack, workload)
        node = nodes[0] if nodes else stack.reader.read_json("mill volume show data")["node"]
        assert operation(stack, node), f"rule 2: {node} cannot be emptied"
        if self.cell.fate == "succeed" and self.cell.phase != "rolling-back":
            self._settle()
            if self._needs_only_approval():
                stack.run("mill git approve prod")
            stack.wait_until(partial(stack.is_serving, self.services[0], "v3"), "v3 is live")

    # The events in which a second person acts

    def cancel_then_commit(self) -> None:
        if self.cancel():
            self.rolled_back = {"v3"}
        self.push_to_other_service()
        self._settle()
        if self._needs_only_approval():
            self.stack.run("mill git approve prod")

    def cancel_then_hotfix(self) -> None:
        self.cancel()
        self.deploy_hotfix()

    def queue_two_hotfixes(self) -> None:
        self.deploy_hotfix("--hold --detach")
        self.deploy_hotfix("--hold", "blog")

    def deploy_hotfix_during_question(self) -> None:
        def answer() -> str:
            self.deploy_hotfix("--hold")
            return "y\n"

        self.deploy_hotfix("--hold", "blog", answer=answer)

    def discard_during_hotfix(self) -> None:
        """Discard the first hotfix of the blog while the second one is starting."""
        self.deploy_hotfix("--hold --detach", "blog", "fix.reformatted")
        self._push("v4", "db")  # the discard must look up this tag, which takes long
        self.stack.registry.fault = "slow"
        self.discard("blog")
        self.stack.registry.fault = ""

    def revert_fix_during_resume(self) -> None:
        """Roll back and push a fix. While the resume asks, a colleague reverts that fix."""
        stack = self.stack
        self.roll_back("mill git rollback prod --to {first}")
        if not self.rolled_back:
            return
        stack.git("read-tree", "-u", "--reset", next(iter(self.commits)))
        self._push("mended", self.part)

        def answer() -> str:
            self.push_revert()
            return "y\n"

        stack.run("mill git resume prod", answer)

    # The rules

    def _expect(self, versions: dict[str, Changes], promise: str) -> None:
        for name, version in versions.items():
            serving = self.stack.list_serving(name)
            assert serving == {version}, f"rule 1: {name} does not run what {promise} named"

    async def _observe(self) -> None:
        while True:
            self._record_served()
            await asyncio.sleep(0.5)

    def _record_served(self) -> None:
        for name, history in self.served.items():
            versions = self.stack.list_serving(name)
            if len(versions) != 1 or versions == set(history[-1:]):
                continue
            history.extend(versions)
            self.stack.note(f"{name} runs {sorted(history[-1])}")
            if len(history) > 1:
                self._check_step(name, *history[-2:])

    def _check_step(self, name: str, old: Changes, new: Changes) -> None:
        lost = old - new
        is_hotfix = "fix" in new - old and "hotfix" in self.cell.event
        if not is_hotfix:
            lost -= self.may_lose
        has_fault = any(change in old for _, change in self.stack.faults)
        if not is_hotfix and (has_fault or old in self.stack.faulty_versions):
            lost &= {"v2"}  # everything that came with a faulty version may go with it
        if lost:
            self.surprises.append(f"{name} has lost {', '.join(sorted(lost))}")
        if name in self.services and new & self.rolled_back and "good" not in new:
            self.surprises.append(f"{name} runs a version again that was rolled back")

    def _settle(self, rule: int = 1) -> None:
        self.stack.settle()
        assert not self.surprises, f"rule {rule}: {self.surprises[0]}"
        assert self.may_kill_tasks or not self.stack.killed_tasks, "rule 1: a migration was stopped"

    def _follow_advice(self) -> None:
        stack = self.stack
        head = stack.read_checkout()
        followed: list[str] = []
        for _ in range(MAX_ADVICE_STEPS):
            self._settle(3 if followed else 1)
            source = stack.show()
            is_live = all(stack.list_serving(name) == {head[name]} for name in PARTS)
            if is_live and source["status"] == "synced" and not source.get("out_of_sync"):
                return
            situation = f"prod is {source['status']}: {source['reason']}"
            command = self._find_advice()
            if command and self.may_need_person:
                assert command not in followed, f"rule 3: after {command}, {situation}"
            else:
                assert self._needs_only_approval(), f"rule 2: {situation}"
                command = "mill git approve prod"
            followed.append(command)
            answer = (lambda: "y\n") if command == "mill git release prod" else None
            assert stack.run(command, answer).code == 0, f"rule 3: {command} is refused"
        raise AssertionError(f"rule 2: the head is not live after {followed}")

    def _find_advice(self) -> str:
        """Return the first command that the source or an alarm advises, or ""."""
        source = self.stack.show()
        advice = source.get("next_step", {}).get("advice", "")
        if "mill git release prod" in advice:
            return "mill git release prod"
        if "resume the source" in advice:
            return "mill git resume prod"
        alarms = self.stack.reader.get_json("/v1/alarms")["alarms"]
        text = "\n".join([source["reason"], *(alarm["line"] for alarm in alarms)])
        return next(iter(re.findall(ADVICE_RE, text)), "")


EVENTS: dict[str, Callable[[CellRun], object]] = {
    "commit-same": CellRun.push_to_same_service,
    "commit-other": CellRun.push_to_other_service,
    "revert": CellRun.push_revert,
    "hotfix": CellRun.deploy_hotfix,
    "hotfix-hold": lambda run: run.deploy_hotfix("--hold"),
    "rollback-source": lambda run: run.roll_back("mill git rollback prod"),
    "rollback-to": lambda run: run.roll_back("mill git rollback prod --to {first}"),
    "rollback-services": lambda run: run.roll_back("mill rollback {services}"),
    "rollback-hold": lambda run: run.roll_back("mill rollback {services} --hold"),
    "discard": lambda run: run.discard("blog"),  # a hotfix that the release keeps
    "discard-replaced": CellRun.discard,
    "resolve": CellRun.resolve,
    "cancel": CellRun.cancel,
    "restart": CellRun.restart,
    "reboot": lambda run: run.maintain_machine(maintenance.reboot),
    "drain": lambda run: run.maintain_machine(maintenance.drain),
    "leave": lambda run: run.maintain_machine(maintenance.leave),
    "cancel-then-commit": CellRun.cancel_then_commit,
    "cancel-then-hotfix": CellRun.cancel_then_hotfix,
    "hotfix-then-hotfix": CellRun.queue_two_hotfixes,
    "hotfix-then-discard": CellRun.discard_during_hotfix,
    "question-then-hotfix": CellRun.deploy_hotfix_during_question,
    "question-then-revert": CellRun.revert_fix_during_resume,
}
CELLS = [
    cell
    for cell in map(Cell._make, itertools.product(GATES, FAULTY_WORKLOADS, FAULT_KINDS, EVENTS))
    if (cell.layout, cell.phase) != ("single", "gate")
]


def check_cell(cell: Cell, watch: str, directory: Path) -> None:
    """Raise AssertionError if a cell breaks a rule."""
    with running_watched_stack(directory, GATES[cell.layout], watch) as stack:
        CellRun(stack, cell).play()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("patterns", nargs="*", default=["*"], help="LAYOUT/PHASE/FATE/EVENT")
    parser.add_argument("-v", action="store_true", help="print the transcript of a failed cell")
    parser.add_argument("--watch", choices=WATCH_PERIODS_S, help="use this watch in every cell")
    options = parser.parse_args()
    cells = [c for c in CELLS if any(fnmatchcase(str(c), pattern) for pattern in options.patterns)]
    failures = 0
    for cell in cells:
        watch = options.watch or cell.choose_watch()
        with tempfile.TemporaryDirectory() as directory:
            try:
                check_cell(cell, watch, Path(directory))
            except AssertionError as error:
                failures += 1
                notes = error.__notes__ if options.v else ()
                print(f"FAILED {cell} ({watch} watch): {error}", *notes, sep="\n", flush=True)
            else:
                print(f"passed {cell} ({watch} watch)", flush=True)
    print(f"{failures} of {len(cells)} cells failed")
    return int(bool(failures) or not cells)


if __name__ == "__main__":
    sys.exit(main())
