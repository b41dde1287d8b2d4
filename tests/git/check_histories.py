"""The gate `--checks` against generated histories of CI runs, on each forge.

After every step, a name may pass only if all jobs that it means have passed in the run for the push
to the source's branch. At the end, it must pass if they have. The oracle reads the simulation's
jobs, not the forge's responses.

    python -m tests.git.check_histories --seeds 50
"""

from __future__ import annotations

import argparse
import asyncio
import random
from collections import Counter
from dataclasses import replace
from typing import NamedTuple

from reconciler.fsm.state_records import Source
from reconciler.git.forges.forge_api import PageCache
from reconciler.git.forges.forge_checks import CheckResults, read_checks
from tests.support.fake_forge import FakeForge, running_forge
from tests.support.simulated_ci import COMMIT, JobSpec, Run, SimulatedCi, Workflow

FLAVOURS = ("github", "gitlab", "gitea", "old-gitea", "forgejo", "forgejo-without-jobs")
OTHER_EVENTS = (("pull_request", "main"), ("pull_request", "next"), ("push", "next"))
LATER_EVENTS = (("schedule", "main"), ("workflow_dispatch", "main"))
"""These would count if they came before the push."""


class Requirement(NamedTuple):
    """A name for `--checks`, and what its user means: a workflow, a job, or a workflow's job."""

    name: str
    workflow: Workflow | None = None
    job: str = ""


def generate_workflows(rng: random.Random, flavour: str) -> list[Workflow]:
    workflows = []
    for title in ("CI", "Docs", "Nightly")[: rng.randint(1, 3)]:
        jobs: list[JobSpec] = []
        for name in rng.sample(("build", "lint", "test", "e2e"), rng.randint(1, 3)):
            job = JobSpec(name, tuple(other.name for other in jobs if rng.random() < 0.6))
            shape = rng.choice(("plain", "plain", "matrix", "reusable", "off"))
            if shape == "matrix":
                job = replace(job, matrix=("arm", "x86"))
            elif shape == "reusable" and flavour == "github":
                job = replace(job, calls=("unit", "types"))
            jobs.append(replace(job, is_off=shape == "off" and bool(jobs)))
        is_unnamed = flavour not in ("github", "gitlab") and title == "Docs" and rng.random() < 0.5
        workflows.append(
            Workflow(
                f"{title.lower()}.yml", "" if is_unnamed else title, tuple(jobs), rng.random() < 0.3
            )
        )
    return workflows


def list_requirements(ci: SimulatedCi) -> list[Requirement]:
    names = sorted({job.name for workflow in ci.workflows for job in workflow.jobs})
    requirements = [Requirement(name, job=name) for name in names]
    for workflow in ci.workflows[ci.flavour == "gitlab" :]:
        scope = workflow.file if ci.flavour == "github" else workflow.title
        if workflow.title:
            requirements.append(Requirement(workflow.title, workflow))
            requirements += [
                Requirement(f"{scope}/{job.name}", workflow, job.name) for job in workflow.jobs
            ]
    return requirements


def has_passed(requirement: Requirement, push: list[Run]) -> bool:
    states = {
        job.state
        for run in push
        for job in run.jobs
        if requirement.workflow in (None, run.workflow) and requirement.job in ("", job.spec.name)
    }
    return (states if requirement.job else states - {"skipped"}) == {"success"}


async def check_history(forge: FakeForge, flavour: str, seed: int) -> Counter[str]:
    """Run one history, and return how often each outcome occurred. Raises AssertionError."""
    rng = random.Random(f"{flavour} {seed}")
    ci = forge.ci = SimulatedCi(flavour, generate_workflows(rng, flavour), rng.random() < 0.5)
    forge.kind = flavour if flavour in ("github", "gitlab") else "gitea"
    source = Source(name="app", url="git@host:team/app", forge_kind=forge.kind, forge_url=forge.url)
    requirements, cache = list_requirements(ci), PageCache()
    push: list[Run] = []
    outcomes = Counter[str]()

    async def check(sample: list[Requirement], *, must_open: bool = False) -> None:
        results = await read_checks(source, COMMIT, [item.name for item in sample], "t", cache)
        assert isinstance(results, CheckResults), results
        outcomes.update(results.outcomes.values())
        due_runs = [run for run in push if not ci.is_ruled_out(run)]
        for item in sample:
            outcome, is_due = results.outcomes[item.name], has_passed(item, due_runs)
            where = f"{flavour}, seed {seed}: {item.name} is {outcome} with {ci.runs}"
            assert is_due or outcome != "passed", f"opened too early at {where}"
            assert outcome == "passed" or not (is_due and must_open), f"stays closed at {where}"

    # A forge that lists no runs cannot tell the pushes to two branches apart.
    others = [item for item in OTHER_EVENTS if flavour != "old-gitea" or item[0] != "push"]
    events = [*rng.sample(others, rng.randint(0, 1)), ("push", "main")]
    events += rng.sample([*others, *LATER_EVENTS], rng.randint(0, 2))
    reruns = rng.randint(0, 3)
    while (running := ci.list_running_jobs()) or events or reruns:
        finished = [run for run in ci.runs if run.state != "running"]
        if events and (not running or rng.random() < 0.2):
            event = events.pop(0)
            started = ci.start(*event)
            push = started if event == ("push", "main") else push
        elif reruns and finished and (not running or rng.random() < 0.1):
            reruns -= 1
            ci.rerun(rng.choice(finished), only_failed=rng.random() < 0.7)
        elif running:
            ci.finish(rng.choice(running), "failure" if rng.random() < 0.15 else "success")
        else:
            break
        await check(rng.sample(requirements, rng.choice((1, len(requirements)))))
    # These forges do not reveal which jobs a failure has affected.
    is_opaque = (flavour == "forgejo-without-jobs" and any(r.state == "failure" for r in push)) or (
        not all(map(ci.has_started, push))
    )
    await check(requirements, must_open=not is_opaque)
    return outcomes


async def _run_seeds(seeds: int) -> None:
    with running_forge() as forge:
        for flavour in FLAVOURS:
            outcomes = Counter[str]()
            for seed in range(seeds):
                outcomes += await check_history(forge, flavour, seed)
            print(f"{flavour}: {seeds} histories, {dict(outcomes)}", flush=True)


def main() -> None:
    """Run many seeds, and print which outcomes they have exercised."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=50)
    asyncio.run(_run_seeds(parser.parse_args().seeds))


if __name__ == "__main__":
    main()
