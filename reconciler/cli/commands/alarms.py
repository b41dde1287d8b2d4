"""`mill alarms`: list, silence and test alarms."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from reconciler.api.calls.alarms import ListAlarms, SendTestNotification, SilenceAlarm
from reconciler.api.types.alarms import SilenceAlarmRequest
from reconciler.cli.api_requests import send_call, send_call_and_print_result
from reconciler.cli.commands.status import has_critical_or_error_alarm
from reconciler.cli.deploy_formatting import format_cluster_change
from reconciler.cli.options import MillGroup, pass_settings, reject_options
from reconciler.cli.output import format_age, print_result, sanitize_line, warn
from reconciler.cli.settings import CliSettings

if TYPE_CHECKING:
    from reconciler.api.types.alarms import AlarmList, AlarmRow, SilenceAlarmResponse, SilenceRow


@click.group("alarms", cls=MillGroup, invoke_without_command=True)
@click.option(
    "--check",
    is_flag=True,
    help="Exit with 1 if a critical or error alarm is active, even a silenced one",
)
@click.pass_context
def list_alarms(context: click.Context, check: bool) -> None:
    """List active alarms.

    Shows each problem with its start, its impact and a suggested fix, most severe first, and then
    the silences.

    Examples:
      mill alarms
      mill alarms --check
    """
    if context.invoked_subcommand is None:
        settings = context.ensure_object(CliSettings)
        response, raw = send_call(settings, ListAlarms())
        print_result(settings, raw, lambda: _format_alarms(response, settings))
        if check and has_critical_or_error_alarm(response.alarms):
            raise click.exceptions.Exit(1)


@list_alarms.command("silence")
@click.argument("name")
@click.option(
    "--for",
    "lasts",
    default="2h",
    show_default=True,
    metavar="DURATION",
    help="Length of the silence, such as 30m or 2d",
)
@click.option("--off", is_flag=True, help="End the silence now")
@click.option("--reason", default="", metavar="TEXT", help="Reason, shown with the silence")
@pass_settings
def silence_alarm(settings: CliSettings, name: str, lasts: str, off: bool, reason: str) -> None:
    """Mute an alarm's notifications for a while.

    Arguments:
      NAME: Alarm ID from `mill alarms -q` (service:web), a kind (backup), or a subject (web)

    Examples:
      mill alarms silence service:web --for 30m --reason 'fix is building'
      mill alarms silence service:web --off
    """

    if off:
        reject_options("lasts", beside="--off")
    settings.why = reason or settings.why

    def format_result(response: SilenceAlarmResponse) -> str:
        if response.until is None:
            return f"{sanitize_line(name)}: silence ended"
        return f"{sanitize_line(name)}: notifications silenced until {response.until}"

    call = SilenceAlarm(name, SilenceAlarmRequest("0" if off else lasts))
    response = send_call_and_print_result(settings, call, format_result)
    for text in response.warnings or ():
        warn(text, settings)


@list_alarms.command("test")
@click.argument("name")
@pass_settings
def send_test_notification(settings: CliSettings, name: str) -> int:
    """Send a test notification through each channel.

    Arguments:
      NAME: Name of an `alarm` block

    Examples:
      mill alarms test oncall
    """
    response, raw = send_call(settings, SendTestNotification(name))
    print_result(
        settings,
        raw,
        lambda: (
            [
                f"  {channel}: {sanitize_line(reason) or 'sent'}"
                for channel, reason in response.ways.items()
            ]
            or ["  nothing sent: the alarm has only a heartbeat, and no notification channel"]
        ),
    )
    return 1 if any(response.ways.values()) else 0


def _format_alarms(response: AlarmList, settings: CliSettings) -> list[str]:
    if settings.quiet:
        return [sanitize_line(row.id) for row in response.alarms]
    lines = [line for row in response.alarms for line in _format_alarm(row)]
    silences = [f"  {_format_silence(row)}" for row in response.silences]
    return [*(lines or ["  no active alarms"]), *(["", "silences:"] if silences else []), *silences]


def _format_silence(row: SilenceRow) -> str:
    by = f", by {row.by}" if row.by else ""
    reason = f": {row.reason}" if row.reason else ""
    return sanitize_line(f"{row.name} until {row.until}{by}{reason}")


def _format_alarm(row: AlarmRow) -> list[str]:
    """Format an alarm. One that results from another alarm is indented below its cause."""
    since = f" (for {format_age(row.since)})" if row.since else ""
    since += f", silenced until {row.silenced_until}" if row.silenced_until else ""
    log = []
    if row.log:
        source = f"{sanitize_line(row.log.alloc)}, {format_age(row.log.at)} ago"
        log.append(f"          log ({source}): {sanitize_line(row.log.line)}")
    if row.cause:
        return [f"          as a result: {sanitize_line(row.what)}{since}", *log]
    # The command of a stopped dependency is no alternative to the hint's last clause.
    separator = ". Start it with: " if row.stopped_dependencies else "; or: "
    fix = separator.join(filter(None, (sanitize_line(row.hint), sanitize_line(row.line))))
    return [
        f"{row.severity:<8}{sanitize_line(row.what)}{since}",
        *log,
        *(f"          {sanitize_line(more)}" for more in row.also or ()),
        *([f"          only in {sanitize_line(row.environment)}"] if row.environment else []),
        *([f"          impact: {sanitize_line(row.who)}"] if row.who else []),
        *(
            [f"          last change: {format_cluster_change(row.last_change)}"]
            if row.last_change
            else []
        ),
        *([f"          {fix}"] if fix else []),
    ]
