"""Settings that keep jobs and schedules safe during a release, for `mill new` and the importers."""

from __future__ import annotations

import re

from reconciler.importers.manifest_writer import ManifestOutputBlock

_SCHEDULER_COMMAND_RE = re.compile(
    r"\bcelery\b[^;&|]*(?<!\s-[AQn])(?<!--app)(?<!--queues)\s(beat|--beat|-B)(?![\w.-])"
    r"|\brq cron\b|\bschedule:work\b"
    r"|\b(celery-?beat|rqscheduler|runapscheduler|resque[:-]scheduler|clockwork|supercronic)(\s|$)"
    r"|\bcrond?\s[^;&|]*(?<=\s)-f"
)
_SCHEDULER_NAME_RE = re.compile(r"(?i)(.*[-_]|celery)?(beat|clock|cron|scheduler)")
"""The conventional names of a process that fires a schedule."""
_CELERY_BEAT_RE = re.compile(r"\bcelery\b[^;&|]*\s(beat|--beat|-B)(?![\w.-])")
_ENQUEUING_SCHEDULER_RE = re.compile(
    r"\bcelery\b(?!.*\sworker\b).*\sbeat\b"
    r"|\b(celery-?beat|rq cron|rqscheduler|resque[:-]scheduler)\b"
)
SCRIPT_RUNNER_RE = re.compile(r"(?<![\w./-])(npm|npx|pnpm|yarn)(?![\w./-])")
SIGNAL_GUIDE = "docs/guides/workers.md"


def keeps_schedule_in_file(command: str) -> bool:
    """Return True if a command runs Celery beat, and names no other store for its last runs."""
    return bool(_CELERY_BEAT_RE.search(command)) and not re.search(r"\s(-S|--scheduler)", command)


def only_enqueues_jobs(command: str) -> bool:
    """Return True for a scheduler that leaves the jobs themselves to workers."""
    return bool(_ENQUEUING_SCHEDULER_RE.search(command))


def is_scheduler_name(name: str) -> bool:
    return bool(_SCHEDULER_NAME_RE.fullmatch(name))


def is_scheduler_command(command: str) -> bool:
    return bool(_SCHEDULER_COMMAND_RE.search(command))


def mark_scheduler(block: ManifestOutputBlock, name: str, command: str) -> None:
    """Make a service a singleton if its original name or its command is that of a scheduler.

    A service with a route is left unchanged, because each release would interrupt its traffic.
    """
    attributes = block.attributes
    if block.kind != "service" or any(child.kind == "route" for child in block.blocks):
        return
    is_named = "port" not in attributes and is_scheduler_name(name)
    if not is_named and not is_scheduler_command(command):
        return
    if attributes.get("per_node") or attributes.get("replicas", 1) not in (0, 1):
        block.add_todo(
            "each replica of this scheduler may fire every tick. Unless that is intended, run one "
            "replica with `singleton = true`."
        )
        return
    attributes.pop("strategy", None)
    attributes["singleton"] = True
    block.add_comment(
        "Two schedulers would fire each tick twice. A singleton stops without a quorum.",
        "singleton",
    )
