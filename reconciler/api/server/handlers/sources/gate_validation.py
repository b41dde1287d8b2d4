"""Validate a change to a source's release gates."""

from __future__ import annotations

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from reconciler.api.types.release_gates import SetReleaseGatesRequest
from reconciler.errors import Conflict, Unprocessable
from reconciler.fsm.apply_sources import is_preview
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ReleaseGates, Source
from reconciler.git.forges.commit_status_reporter import OWN_STATUS_PREFIX
from reconciler.git.repository_url import parse_location
from reconciler.git.sources.deploy_windows import next_opening_ms
from reconciler.language.cron import check_timezone, normalize_schedule
from reconciler.language.source_text_and_errors import DiagnosticError
from reconciler.plan.tasks import load_time_zone

MAX_CHECKS = 20
MAX_WINDOWS = 20
MAX_APPROVERS = 50
MAX_NAME_CHARS = 60
"""The longest name of a token."""
MAX_AFTER_REQUESTS = 1_000_000
MAX_CHECK_NAME_CHARS = 255
"""The longest name of a commit status that the forges store."""


def merge_and_validate_gates(
    state: State, source: Source, body: SetReleaseGatesRequest
) -> ReleaseGates | None:
    """Return a source's gates with the changes in `body`, or None if no gate remains.

    Only the changed gates are validated, so that a gate can be changed while another one is broken.
    Raises Unprocessable or Conflict.
    """
    if is_preview(state, source.name):
        raise Unprocessable(
            f"cannot set gates on {source.name}: it is a preview",
            hint="set them on its source: "
            f"mill git gate {state.preview_sources[source.name].parent_source}",
        )
    changes = {
        name: value for name, value in msgspec.structs.asdict(body).items() if value is not UNSET
    }
    if body.checks:
        changes["checks"] = _validate_checks(state, source, body.checks)
    if body.after:
        _validate_after(state, source, body.after)
    if body.window is not UNSET:
        windows = _validate_windows(body.window) if body.window else ("",)
        changes["window"], changes["more_windows"] = windows[0], windows[1:]
    if body.timezone:
        _validate_timezone(body.timezone)
    if body.approvers:
        changes["approvers"] = _validate_approvers(body.approvers)
        changes.setdefault("approval", True)
    if body.after_requests and not 0 < body.after_requests <= MAX_AFTER_REQUESTS:
        raise Unprocessable(
            f"invalid number of requests: {body.after_requests}",
            hint=f"use a number from 1 to {MAX_AFTER_REQUESTS}",
        )
    gates = replace(source.gates or ReleaseGates(), **changes)
    if not gates.approval:
        if body.approvers:
            raise Unprocessable(
                "cannot name approvers and turn approval off", hint="omit one of the two"
            )
        gates = replace(gates, approvers=())
    if not gates.after:
        if body.after_requests:
            raise Unprocessable(
                f"cannot require requests: source {source.name} does not wait for another source",
                hint="name one, such as: --after staging",
            )
        gates = replace(gates, after_requests=0)
    if not gates.window:
        if body.timezone:
            raise Unprocessable(
                f"cannot set a time zone: source {source.name} has no deploy window",
                hint="add one, such as: --window '* 9-15 * * 1-4'",
            )
        gates = replace(gates, timezone="")
    return None if gates == ReleaseGates() else gates


def _validate_approvers(approvers: tuple[str, ...]) -> tuple[str, ...]:
    names = tuple(dict.fromkeys(" ".join(name.split()) for name in approvers))
    if len(names) > MAX_APPROVERS:
        raise Unprocessable(
            f"cannot name {len(names)} approvers: the limit is {MAX_APPROVERS}",
            hint="name fewer, or let every user who may deploy approve: --no-approvers",
        )
    for name in names:
        if not 0 < len(name) <= MAX_NAME_CHARS or not name.isprintable():
            raise Unprocessable(
                f"invalid approver {name[:MAX_NAME_CHARS]!r}",
                hint="use the names that mill token list shows, such as: --approvers ada,ben",
            )
    return names


def _validate_windows(text: str) -> tuple[str, ...]:
    """Return the normalized cron expressions of a deploy window."""
    expressions = text.split(";")
    if len(expressions) > MAX_WINDOWS:
        raise Unprocessable(
            f"cannot set {len(expressions)} deploy windows: the limit is {MAX_WINDOWS}",
            hint="combine them with lists, such as '* 9-11,14-16 * * 1-4'",
        )
    try:
        windows = tuple(dict.fromkeys(map(normalize_schedule, expressions)))
    except DiagnosticError as error:
        hint = (
            "write MINUTE HOUR DAY MONTH WEEKDAY, such as '* 9-15 * * 1-4' for Monday to Thursday "
            "from 09:00 to 15:59, or '* 22-23,0-5 * * *' for the night"
        )
        raise Unprocessable(f"the deploy window {error.message}", hint=hint) from None
    for window in windows:
        if not next_opening_ms(window, "UTC", 0):
            raise Unprocessable(
                f"the deploy window {window!r} never opens, because the date does not exist",
                hint="to pause all deploys, use mill git suspend",
            )
    return windows


def _validate_timezone(timezone: str) -> None:
    try:
        check_timezone(timezone)
        load_time_zone(timezone)
    except DiagnosticError as error:
        raise Unprocessable(f"--timezone {error.message}", hint=error.hint) from None
    except OSError:  # such as `localtime`
        raise Unprocessable(
            f"--timezone {timezone} is not the same on all machines",
            hint="use a name such as Europe/Berlin",
        ) from None


def _validate_checks(state: State, source: Source, checks: tuple[str, ...]) -> tuple[str, ...]:
    names = tuple(dict.fromkeys(name.strip() for name in checks))
    if len(names) > MAX_CHECKS:
        raise Unprocessable(
            f"cannot require {len(names)} checks: the limit is {MAX_CHECKS}",
            hint="require one final job that depends on the others",
        )
    for name in names:
        if not 0 < len(name) <= MAX_CHECK_NAME_CHARS or not name.isprintable():
            raise Unprocessable(
                f"invalid check name {name[:60]!r}",
                hint="use the names that the forge shows, such as: --checks test,lint",
            )
        if name.lower().startswith(OWN_STATUS_PREFIX):
            raise Unprocessable(
                f"cannot require the check {name}: it is a status that mill itself reports",
                hint="to wait for another source, use --after SOURCE",
            )
    if not source.forge_kind:
        raise Unprocessable(
            f"cannot require checks: source {source.name} has no forge to read them from",
            hint="store a forge token as a secret, then run: "
            f"mill git set {source.name} --forge-token SECRET",
        )
    if following := _find_workload_with_follow(state, source.name):
        raise Conflict(
            f"cannot require checks: {following} uses `follow`, whose commits are marked [skip ci] "
            "and would never pass them",
            hint="remove `follow` from the manifest first",
        )
    return names


def _find_workload_with_follow(state: State, source: str) -> str:
    specs = (
        *(state.live_spec(name) for name, item in state.services.items() if item.owner == source),
        *(
            state.task_specs[item.spec_hash]
            for item in state.tasks.values()
            if item.owner == source
        ),
    )
    return min((spec.name for spec in specs if spec is not None and spec.follow), default="")


def _validate_after(state: State, source: Source, after: str) -> None:
    failure = f"cannot deploy {source.name} after {after[:64]}"
    if after == source.name:
        raise Unprocessable(
            f"{failure}: a source cannot wait for itself",
            hint="name another source, such as staging",
        )
    if after not in state.sources:
        raise Unprocessable(f"{failure}: no such source", hint="list them with: mill git list")
    if is_preview(state, after):
        raise Unprocessable(f"{failure}: it is a preview", hint="name a permanent source")
    for other in (source, state.sources[after]):
        if parse_location(other.url).kind == "folder":
            raise Unprocessable(
                f"{failure}: {other.name} deploys a directory, which has no commits",
                hint="use a git repository for both sources",
            )
