"""Say what an operator should do about a held source, or a service that differs from git.

A suggested command is accepted in the present state, and never brings back what was rolled back.
"""

from __future__ import annotations

import shlex

import msgspec

from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Service, Source
from reconciler.plan.releases.history import deploy_number, find_release_history
from reconciler.plan.releases.running import find_service_difference

MAX_SUGGESTED_COMMAND_CHARS = 300


class NextStep(msgspec.Struct, frozen=True):
    """A situation, such as `source shop is held…`, the advice for it, and a command to start."""

    situation: str
    advice: str
    command: str


def describe_hold(source: Source) -> str:
    """Return a phrase such as `held after a rollback to 1a2b3c4 by ada (500s)`, or ""."""
    hold = source.hold
    if hold is None:
        return ""
    target = f" to {hold.commit[:7]}" if hold.commit else ""
    author = f" by {hold.by}" if hold.by else ""
    return f"held after a rollback{target}{author}" + (f" ({hold.reason})" if hold.reason else "")


def is_head_rolled_back(state: State, source: Source) -> bool:
    """Return True if a held source's head, with its present settings, is what was rolled back."""
    history = find_release_history(state, source.name)
    releases = [item.release for item in history.rollbacks_since_last_release]
    releases += [item for item in history.releases.values() if item.state == "rolled_back"]
    at_head = [release for release in releases if release.commit == source.head]
    if not at_head:
        replaced = source.hold.replaced if source.hold else ""
        return bool(source.head) and source.head in (replaced, *source.quarantined)
    # Of the other settings, a release records nothing; a pending change of them is a new attempt.
    last = max(deploy_number(release.id) for release in at_head)
    variables = dict(source.variables)
    return source.redeploy_index < last or any(
        release.variables == variables != (history.live.variables if history.live else None)
        for release in at_head
    )


def describe_resume(state: State, source: Source) -> str:
    """Return the warning for a user who ends a source's hold now, or ""."""
    if (
        source.hold is None
        or source.status == "suspended"
        or not is_head_rolled_back(state, source)
    ):
        return ""
    return (
        f"the head {source.head[:7]} is what was rolled back, and it is no longer kept from being "
        "deployed"
    )


def hint_for_held_source(state: State, source: Source) -> str:
    """Return the hint of an error that a source's hold causes."""
    step = find_next_step_for_source(state, source)
    return f"{step.advice}; start with: {step.command}" if step else ""


def describe_source_status(state: State, source: Source) -> str:
    """Return the reason for a source's status. During a hold, it includes the current advice."""
    step = find_next_step_for_source(state, source) if source.status == "held" else None
    if step is None:
        return format_stored_reason_for_display(source.reason)
    return f"{describe_hold(source)}; {step.advice}"


def find_next_step_for_source(state: State, source: Source) -> NextStep | None:
    """Return what to do about a source's hold or about settings that failed, or None."""
    name, history = source.name, find_release_history(state, source.name)
    if source.hold is None:
        live = history.live
        if source.status != "failing" or live is None or live.commit != source.head:
            return None
        if live.variables in (None, dict(source.variables)):
            return None
        return NextStep(
            f"source {name} still runs with its earlier variables",
            "correct the source's variables, or change them back",
            _format_command_to_restore_variables(source, live.variables),
        )
    situation = f"source {name} is {describe_hold(source)}"
    if source.head and not is_head_rolled_back(state, source):
        is_new = source.head not in (source.applied, source.hold.replaced)
        change = f"{source.head[:7]} fixes" if is_new else "the new settings fix"
        return NextStep(
            situation,
            f"review the plan, and resume the source if {change} the cause",
            f"mill plan --source {name}",
        )
    if history.live is not None and history.live.commit == source.head and source.hold.commit:
        return NextStep(
            situation,
            "change the source's settings back, or correct them and resume the source",
            _format_command_to_restore_variables(source, history.live.variables),
        )
    return NextStep(
        situation,
        "revert the commit, or push a fix and resume the source",
        f"mill git show {name}",
    )


def _format_command_to_restore_variables(source: Source, good: dict[str, str] | None) -> str:
    current, options = dict(source.variables), []
    for name in sorted({*current, *good} if good is not None else ()):
        if good is not None and name not in good:
            options += ["--unset-var", name]
        elif good is not None and good[name] != current.get(name):
            options += ["--var", f"{name}={good[name]}"]
    command = shlex.join(["mill", "git", "set", source.name, *options])
    is_usable = options and len(command) <= MAX_SUGGESTED_COMMAND_CHARS and command.isprintable()
    return command if is_usable else f"mill git show {source.name}"


def find_next_step_for_service(state: State, service: Service) -> NextStep | None:
    """Return what to do about a service that differs from git.

    Returns None if it does not differ, or if the alarm of its source covers it.
    """
    name, source = service.name, state.sources.get(service.owner)
    difference = find_service_difference(state, service)
    if difference is None or difference.kind == "commit":
        return None
    if source and source.hold and difference.kind == "rollback":
        return None
    situation, show = (
        f"{name} diverged from source {service.owner}",
        f"mill git show {service.owner}",
    )
    if difference.kind == "rollback":
        return NextStep(situation, "it was rolled back: revert the commit, or push a fix", show)
    # Discarding deploys the head of the branch, which must be able and safe to run.
    if source and (
        source.hold
        or source.resumed
        or source.status == "suspended"
        or source.head in source.quarantined
        or any(
            item.deploy.find_service_change(name)
            for item in find_release_history(state, source.name).rollbacks_since_last_release
        )
    ):
        return NextStep(situation, "commit the change", show)
    return NextStep(situation, "commit the change or discard it", f"mill hotfix discard {name}")
