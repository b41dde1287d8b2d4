"""`mill git gate` and `mill git approve`: decide when a source deploys a commit."""

from __future__ import annotations

import re

import click
from msgspec import UNSET, UnsetType

from reconciler.api.calls.sources import (
    ApproveCommit,
    ListReportedChecks,
    RemoveGates,
    SetGates,
    ShowSource,
    WithdrawApproval,
)
from reconciler.api.types.release_gates import GatedCommitRow, SetReleaseGatesRequest
from reconciler.cli.api_requests import send_call, send_call_and_print_result
from reconciler.cli.commands.git_remote import resolve_head
from reconciler.cli.confirmation import can_ask, confirm_plan, confirmation_options
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import (
    format_plan,
    print_lines,
    print_result,
    print_success,
    sanitize_line,
    warn,
)
from reconciler.cli.release_review_formatting import format_release_review
from reconciler.cli.settings import CliSettings
from reconciler.cli.source_formatting import describe_next_step
from reconciler.errors import Conflict, MillError
lazy from reconciler.api.calls.plans import PlanSourceCommit
lazy from reconciler.api.types.sources import GitSourceResponse, SourceRow


@click.command("gate", cls=MillCommand)
@click.argument("name")
@click.option(
    "--checks",
    multiple=True,
    metavar="NAMES",
    help="Checks that must have passed at the forge, such as test,lint (repeatable)",
)
@click.option("--no-checks", is_flag=True, help="Stop waiting for checks")
@click.option("--after", metavar="SOURCE", help="Source that must have run the commit successfully")
@click.option("--no-after", is_flag=True, help="Stop waiting for another source")
@click.option(
    "--after-requests",
    type=click.IntRange(min=0),
    metavar="N",
    help="Number of successful requests that the commit must have served on the source in --after "
    "(0: none)",
)
@click.option(
    "--window",
    multiple=True,
    metavar="CRON",
    help="Minutes in which a deploy may start, such as '* 9-15 * * 1-4' (repeatable)",
)
@click.option("--no-window", is_flag=True, help="Deploy at any time")
@click.option("--timezone", metavar="ZONE", help="Time zone of the window (default: UTC)")
@click.option("--approval", is_flag=True, help="Require `mill git approve` for each commit")
@click.option("--no-approval", is_flag=True, help="Stop requiring approval")
@click.option(
    "--approvers",
    multiple=True,
    metavar="NAMES",
    help="Users who may approve, such as ada,ben; implies --approval (repeatable)",
)
@click.option("--no-approvers", is_flag=True, help="Let every user who may deploy approve")
@click.option(
    "--protected",
    is_flag=True,
    help="Let only admins deploy the source's services manually; other users may still roll back",
)
@click.option("--no-protected", is_flag=True, help="Allow manual deploys again")
@click.option("--off", is_flag=True, help="Turn off all gates, and the protection")
@pass_settings
def configure_gates(
    settings: CliSettings,
    name: str,
    checks: tuple[str, ...],
    no_checks: bool,
    after: str | None,
    no_after: bool,
    after_requests: int | None,
    window: tuple[str, ...],
    no_window: bool,
    timezone: str | None,
    approval: bool,
    no_approval: bool,
    approvers: tuple[str, ...],
    no_approvers: bool,
    protected: bool,
    no_protected: bool,
    off: bool,
) -> None:
    """Show or set the conditions for deploying a commit.

    A commit is deployed once all gates are open. Each option changes one gate and keeps the others.
    Without options, shows the gates, the commit that waits at them, and the names of the checks
    that the forge reports.

    Arguments:
      NAME: Source name

    Examples:
      mill git gate prod --checks test,lint --after staging
      mill git gate prod --window '* 9-15 * * 1-4' --timezone Europe/Berlin
      mill git gate prod --approval
      mill git gate prod --approvers ada,ben --protected
      mill git gate prod --after staging --after-requests 50
      mill git gate prod --no-window

    See also:
      docs/reference/gates.md
    """
    body = SetReleaseGatesRequest(
        checks=_choose_gate(
            "checks", _split_check_names(checks) if checks else None, no_checks, ()
        ),
        after=_choose_gate("after", after, no_after, ""),
        window=_choose_gate("window", "; ".join(window) if window else None, no_window, ""),
        timezone=UNSET if timezone is None else timezone,
        approval=_choose_gate("approval", approval or None, no_approval, False),
        approvers=_choose_gate("approvers", _split_approvers(approvers), no_approvers, ()),
        after_requests=UNSET if after_requests is None else after_requests,
        protected=_choose_gate("protected", protected or None, no_protected, False),
    )
    changes = body != SetReleaseGatesRequest()
    if off and changes:
        raise click.UsageError("--off cannot be combined with other options")
    if not off and not changes:
        source, raw = send_call(settings, ShowSource(name))
        print_result(settings, raw, lambda: _format_gates_report(source))
        _print_reported_checks(settings, source)
        return
    changed, raw = send_call(settings, RemoveGates(name) if off else SetGates(name, body))
    print_success(settings, raw, lambda: _format_gates_report(changed))
    for warning in changed.warnings or () if approvers else ():
        warn(sanitize_line(warning), settings)
    if checks:
        _print_reported_checks(settings, changed)


def _print_reported_checks(settings: CliSettings, source: SourceRow) -> None:
    """Print the names that `--checks` could require. The command succeeds without them."""
    if not source.forge or settings.json or settings.quiet:
        return
    try:
        checks = send_call(settings, ListReportedChecks(source.name)).value
    except MillError as error:
        warn(str(error), settings)
        return
    if checks.names:
        names = [f"  {sanitize_line(name)}" for name in checks.names]
        print_lines([f"the forge reports these checks for {checks.commit[:7]}:", *names])
    elif checks.commit:
        print_lines([f"the forge reports no checks for {checks.commit[:7]}"])


def _choose_gate[T](gate: str, value: T | None, is_turned_off: bool, off_value: T) -> T | UnsetType:
    """Return a gate's new setting from `--GATE` and `--no-GATE`, or UNSET if neither was given."""
    if value is None:
        return off_value if is_turned_off else UNSET
    if is_turned_off:
        raise click.UsageError(f"--{gate} cannot be combined with --no-{gate}")
    if not value:  # an unset shell variable must not open a gate
        raise click.UsageError(f"--{gate} is empty; to turn that gate off, use --no-{gate}")
    return value


def _split_check_names(values: tuple[str, ...]) -> tuple[str, ...]:
    """Split comma-separated names, except at commas in brackets: `test (a, b)`, `test: [a, b]`."""
    names = [
        name.strip() for value in values for name in re.split(r",(?![^()]*\)|[^][]*\])", value)
    ]
    if any(names) and not all(names):  # an unset shell variable must not drop a required check
        raise click.UsageError("--checks contains an empty name; list names as in: test,lint")
    return tuple(filter(None, names))


def _split_approvers(values: tuple[str, ...]) -> tuple[str, ...] | None:
    """Split comma-separated names, or return None if the option was not given."""
    names = [name.strip() for value in values for name in value.split(",")]
    if any(names) and not all(names):
        raise click.UsageError("--approvers contains an empty name; list names as in: ada,ben")
    return tuple(filter(None, names)) if values else None


def _format_gates_report(source: SourceRow) -> list[str]:
    name = sanitize_line(source.name)
    if not source.gates:
        return [f"{name}: no gates; every commit is deployed at once"]
    gates = source.gates
    if not (gates.checks or gates.after or gates.window or gates.approval):
        return [f"{name}: no gates; every commit is deployed at once", *format_gates(source)]
    return [f"{name}: a commit is deployed once these gates are open", *format_gates(source)]


def format_gates(source: SourceRow) -> list[str]:
    """Format a source's gates, and the state of each for the waiting commit."""
    gates = source.gates
    waiting = source.gated
    if not gates:
        return []
    settings = {
        "checks": ", ".join(gates.checks),
        "after": gates.after,
        "requests": f"{gates.after_requests} on {gates.after}" if gates.after_requests else "",
        "window": gates.window and f"{gates.window} ({gates.timezone})",
        "approval": "required" if gates.approval else "",
        "approvers": ", ".join(gates.approvers or ()),
        "protected": "only admins may deploy manually" if gates.protected else "",
    }
    output = [f"  {gate:<10} {sanitize_line(value)}" for gate, value in settings.items() if value]
    if waiting:
        output.append(
            f"  waiting    {waiting.commit[:7]} {sanitize_line(waiting.subject)}".rstrip()
        )
        output += [
            f"    {state.gate:<8} {'open' if state.open else 'closed':<6}  "
            + sanitize_line(state.detail)
            for state in waiting.gates
        ]
        output += [
            f"  later      {row.commit[:7]} {sanitize_line(row.subject)}".rstrip()
            for row in waiting.later or ()
        ]
    return output


@click.command("approve", cls=MillCommand)
@click.argument("name")
@click.option(
    "--commit",
    metavar="ID",
    callback=resolve_head,
    help="Commit that you reviewed: the waiting one (default), or one that has passed staging",
)
@click.option("--off", is_flag=True, help="Withdraw the approval, if its deploy has not started")
@confirmation_options
@pass_settings
def approve_commit(
    settings: CliSettings, name: str, commit: str | None, off: bool, dry_run: bool, yes: bool
) -> None:
    """Approve a commit that waits for approval.

    The approval covers only that commit, which is deployed once its other gates are open too.
    On a terminal, the command shows the release's commits and plan, and asks first, unless you pass
    --commit.

    Arguments:
      NAME: Source name

    Examples:
      mill git approve prod
      mill git approve prod --commit 9f3c1d2
      mill git approve prod --off

    See also:
      docs/reference/gates.md#require-a-manual-approval
    """
    if commit == "":
        raise click.UsageError("--commit is empty; name a commit, or omit the option")
    if off:
        if dry_run:
            raise click.UsageError("--off cannot be combined with --dry-run")
        send_call_and_print_result(
            settings,
            WithdrawApproval(name, commit=commit or ""),
            lambda source: f"{sanitize_line(source.name)}: approval withdrawn",
        )
        return
    release = ""
    consequences = ""
    needs_review = dry_run or (commit is None and can_ask(settings) and not yes)
    commit = commit or ""
    if needs_review:
        waiting = send_call(settings, ShowSource(name)).value.gated or None
        commit = _find_commit_to_review(waiting, name, commit.lower())
        needs_review = dry_run or not (waiting and waiting.approved_by)
    if needs_review:
        plan, raw = send_call(settings, PlanSourceCommit(name, commit=commit))
        lines = [*(format_release_review(plan.review) if plan.review else ()), *format_plan(plan)]
        if dry_run:
            print_result(settings, raw, lambda: lines)
            return
        confirm_plan(lines, sanitize_line(f"Approve {commit[:7]} for {name}?"))
        release = plan.release or ""
        consequences = plan.consequences or ""
    send_call_and_print_result(
        settings,
        ApproveCommit(name, commit=commit, release=release, consequences=consequences),
        lambda source: _describe_approval(source, (commit or source.head).lower()),
    )


def _find_commit_to_review(waiting: GatedCommitRow | None, name: str, prefix: str) -> str:
    """Return the commit that waits at a source's gates, or `prefix` if that names another."""
    if waiting and waiting.commit.startswith(prefix):
        return waiting.commit
    if prefix:
        return prefix
    raise Conflict(
        f"cannot approve a commit: none is waiting at the gates of {name}",
        hint=f"check the source with: mill git show {name}",
    )


def _describe_approval(source: GitSourceResponse, commit: str) -> str:
    name = sanitize_line(source.name)
    waiting = source.gated
    states = waiting.gates if waiting and waiting.commit.startswith(commit) else ()
    closed = "; ".join(state.detail for state in states if not state.open)
    hold = (
        f"the source is held after a {source.hold.cause}; {describe_next_step(source)}"
        if source.hold
        else ""
    )
    if source.already_approved:
        outcome = source.outcome or hold
        clauses = (f"{name}: {commit[:7]} is already approved, and is next", closed, outcome)
        return sanitize_line("; ".join(filter(None, clauses)))
    if source.outcome:
        gated = f"; it is still gated: {closed}" if closed else ""
        return f"{name}: approved {commit[:7]}; {sanitize_line(source.outcome + gated)}"
    if hold:
        return f"{name}: approved {commit[:7]}, but {hold}"
    return f"{name}: approved {commit[:7]}; " + (
        f"it is still gated: {sanitize_line(closed)}"
        if closed
        else f"follow it with: mill git wait {name}"
    )
