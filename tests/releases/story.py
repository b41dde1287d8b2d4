"""Draw a story from a seed, run it, and shrink it if it breaks an invariant."""

from __future__ import annotations

import random
import tempfile
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.releases.cluster import running_cluster
from tests.releases.deploy_checks import DeployChecker
from tests.releases.forge import Files
from tests.releases.statement_checks import StatementChecker
from tests.releases.steps import MODIFIERS, STEPS
from tests.releases.world import StoryWorld, Violation

STEPS_PER_STORY = 9
SETUP_SHARES = {
    "project": 0.2,
    "build": 0.4,
    "second-source": 0.15,
    "default-watch": 0.5,
    "backend": 0.5,
}
"""A story's first steps: the manifests declare a project, `web` has `build { }`, another source
follows a directory of the same repository, the shop has no setting of a watch, or `web` and
`worker` call each other."""
CHANGE_WEIGHTS = {
    "web": 5,
    "worker": 2,
    "web+worker": 2,
    "web-sick": 1,
    "worker-sick+web": 1,
    "web-500": 2,
    "web-500+worker": 1,
    "readme": 3,
    "wrong-prod-key": 4,
    "wrong-prod-key+worker": 1,
    "wrong-staging-key": 1,
    "new-prod-key": 2,
    "new-prod-key+web": 1,
    "new-staging-key": 1,
    "revert": 4,
    "hotfix": 1,
    "blog": 1,
}
STEP_WEIGHTS = {
    "push {change}": 24,
    "push {change} {change}": 4,
    "stage {change}": 8,
    "suspend {source}": 2,
    "check {check}": 3,
    "approve{ui}": 3,
    "bypass": 2,
    "retry {source}": 2,
    "resume {source}": 4,
    "set-mode {source} {mode}": 4,
    "hotfix {role}": 4,
    "hotfix web 500": 1,
    "scale {source} {role} {replicas}": 3,
    "restart {source} {role}": 2,
    "rollback {source} {role}{hold}{ui}": 7,
    "rollback-source {source}{ui}": 6,
    "rollback-source {source} to": 3,
    "restore-cluster": 3,
    "reboot": 1.5,
    "rename": 1,
    "follow-advice {number}": 6,
    "restore": 0.5,
    "kill-leader {delay}": 4,
    "traffic {traffic}": 3,
    "hurry": 4,
    "wait": 2.5,
}
DURING_WATCH = ("restart staging web", "reboot", "restore-cluster")
AFTER_ROLLBACK = ("rollback-source prod", "rename")


class StoryResult(NamedTuple):
    """The violations of a story, and its steps as commands with their output."""

    violations: list[Violation]
    transcript: list[str]

    @property
    def checks(self) -> set[str]:
        return {violation.check for violation in self.violations}

    def __str__(self) -> str:
        return "\n".join(self.transcript)


def draw_story(seed: int) -> list[str]:
    """Return random steps. They begin with a release, so that there is something to roll back."""
    rng, steps = random.Random(seed), []
    template = "push {change}"
    while len(steps) < STEPS_PER_STORY or steps[-1].startswith(MODIFIERS):
        steps.append(
            template.format(
                change=_Draw(rng, CHANGE_WEIGHTS),
                source=rng.choice(("prod", "prod", "prod", "staging")),
                role=rng.choice(("web", "web", "worker")),
                check=rng.choice(("pending", "failure", "success", "success")),
                traffic=rng.choice(("off", "off", "on")),
                delay=rng.choice((0, 0.2, 0.5, 1.2, 2.5)),
                mode=rng.choice("abbc"),
                replicas=rng.choice((1, 2, 2)),
                number=rng.randrange(3),
                hold=rng.choice(("", " hold")),
                ui=rng.choice(("", " ui")),
            )
        )
        if template.startswith("push") and rng.random() < 0.8:
            steps += rng.choices(([], ["hurry"], ["kill-leader 0.3"]), (10, 1, 1))[0]
            template = "approve{ui}"
        elif template.startswith("stage") and rng.random() < 0.6:
            template = rng.choice(("stage readme", "resume prod", "suspend staging", *DURING_WATCH))
        elif template.startswith("rollback") and rng.random() < 0.45:
            template = rng.choice(("stage {change}", "resume {source}", *AFTER_ROLLBACK))
        elif template.startswith("hotfix") and rng.random() < 0.4:
            template = "push hotfix"
        else:
            template = format(_Draw(rng, STEP_WEIGHTS))
    return [*(name for name, share in SETUP_SHARES.items() if rng.random() < share), *steps]


class _Draw(NamedTuple):
    """A weighted choice that is drawn again each time it is formatted."""

    rng: random.Random
    weights: dict[str, float]

    def __format__(self, _spec: str) -> str:
        return self.rng.choices(list(self.weights), list(self.weights.values()))[0]


def run_story(steps: Sequence[str]) -> StoryResult:
    """Run the steps on a new cluster, and check the invariants after each.

    Pages cost more than all else, so they are read only after a wait and after the last step.
    """
    files = Files(
        has_database="restore" in steps,
        project="shop" * ("project" in steps),
        is_built="build" in steps,
        blog=int("second-source" in steps),
        has_default_watch="default-watch" in steps,
        has_backend="backend" in steps,
    )
    with tempfile.TemporaryDirectory() as directory, running_cluster(Path(directory)) as cluster:
        world = StoryWorld(cluster)
        world.set_up(files)
        deploys, statements = DeployChecker(world), StatementChecker(world)
        deploys.check_new_deploys(world.list_deploys())
        for number, step in enumerate(steps, 1):
            known = len(world.violations)
            try:
                checks_pages = number == len(steps) or step == "wait"
                _run_step(world, step, deploys, statements, checks_pages=checks_pages)
            except Exception:  # noqa: BLE001  # a crash shrinks like any other violation
                world.report("0-crash", traceback.format_exc(limit=-4))
            for error in cluster.loop.errors:
                world.report("0-logged-error", error)
            cluster.loop.errors.clear()
            new = dict.fromkeys(world.violations[known:])
            world.transcript += [f"FAILED {check}: {message}" for check, message in new]
            if any(violation.check == "0-crash" for violation in new):
                break
        return StoryResult(world.violations, world.transcript)


def _run_step(
    world: StoryWorld,
    step: str,
    deploys: DeployChecker,
    statements: StatementChecker,
    *,
    checks_pages: bool,
) -> None:
    name, *arguments = step.split()
    if name in SETUP_SHARES:
        return
    if name in MODIFIERS:
        STEPS[name](world, *arguments)
        return
    if name != "follow-advice":
        world.suggestions.clear()
    if name == "wait":
        world.settle()
    known_deploys = world.list_deploys() if name == "wait" else []
    STEPS[name](world, *arguments)
    world.schedule_leader_kill()
    world.settle()
    all_deploys = world.list_deploys()
    deploys.check_new_deploys(all_deploys)
    touched = "staging" if "staging" in arguments or name in ("push", "stage") else "prod"
    statements.check_commands(all_deploys, world.sources if checks_pages else [touched])
    if checks_pages:
        statements.check_pages(all_deploys)
    if name == "wait":
        statements.check_announcements(known_deploys)
    world.is_hurried = world.is_staging = False


def shrink_story(steps: Sequence[str], fails: Callable[[list[str]], bool]) -> list[str]:
    """Drop and simplify steps for as long as the story still fails."""
    length = next(length for length in range(1, len(steps) + 1) if fails(list(steps[:length])))
    steps, is_shrinking = list(steps[:length]), True
    while is_shrinking:
        is_shrinking = False
        for index in reversed(range(len(steps))):
            for candidate in _list_simplifications(steps, index):
                if fails(candidate):
                    steps, is_shrinking = candidate, True
                    break
    return steps


def _list_simplifications(steps: list[str], index: int) -> list[list[str]]:
    if index >= len(steps):
        return []
    before, step, after = steps[:index], steps[index], steps[index + 1 :]
    name, *arguments = step.split()
    simpler = [step.removesuffix(" ui")] if step.endswith(" ui") else []
    if name == "push":
        parts = arguments if len(arguments) > 1 else arguments[0].split("+")
        simpler = [f"push {part}" for part in parts if len(parts) > 1]
    without_approval = [before + after[1:]] if after and after[0].startswith("approve") else []
    return [*without_approval, before + after, *([*before, item, *after] for item in simpler)]
