"""Format a deploy's events as transcript lines, for the CLI and for `git push`.

Scripts rely on the kinds of lines and their order. Lines follow the order of events, except for a
failure, because the stream reports the rollback before it names the failed service. This module is
shared with the CLI, so it imports no server code.
"""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

from reconciler.api.address import is_loopback, parse_host
from reconciler.errors import printable, suggest_longer_deadline
from reconciler.util.durations import format_human_duration

if TYPE_CHECKING:
    from reconciler.api.sse import DeployEvent, ProgressEventData
    from reconciler.api.types.rows import PublishedPortRow, RouteRow


_MAX_REMEMBERED_BUILD_LINES = 100
"""More build lines than a failure event repeats."""
PULL_LINE_INTERVAL_S = 10.0
"""The interval between the progress lines of an image pull. A shorter pull prints none."""
WARNING_PREFIX = "  warning: "
_ROUTINE_WARNING_RE = re.compile(
    r"this manual deploy bypasses the release gates "
    r"|this hotfix of .* differs from \w+ in: "
    r"|this hotfix ends (only )?with "
    r"|this commit ends the hotfix of [^:;]*$"
    r"|source \S+ is protected: only an admin may deploy this manually"
    r"|rolling \S+ back to "
    r"|after this rollback, source \S+ is held"
    r"|this (is|may be) an upgrade of .*; the deploy first backs up "
    r"|backing up volume \S+ before the upgrade$"
    r"|the upgrade waits for another job "
    r"|(deploy \S+: )?the migration .* is not undone, but may have changed nothing$"
)
"""The current wording of the steps, and of what every hotfix, rollback or upgrade announces."""


def is_routine_notice(text: str) -> bool:
    """Return True if a plan's or deploy's message is shown as a note, and not as a warning."""
    return bool(_ROUTINE_WARNING_RE.match(text))


def format_warning(text: str) -> str:
    """Return the line for a plan's or deploy's warning. A routine notice has no prefix."""
    return f"  {text}" if is_routine_notice(text) else WARNING_PREFIX + text


class DeployProgressFormatter:
    """Converts a deploy's events to lines of text.

    `actions` (service name to action, from the deploy record) must be set before the first
    `stopped` event and the terminal event. `interrupt_message` says what an interrupt abandons
    while there is no `deploy_id` yet.
    """

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._pull_shown_s: dict[tuple[str, str], float] = {}
        self.deploy_id = ""
        self.interrupt_message = ""
        self.actions: Mapping[str, str] = {}
        self._stopped_old_instances = False
        self._workloads_run: set[str] = set()
        self._killed_services: set[str] = set()
        self._early_build_s = 0.0
        self._build_lines: deque[str] = deque(maxlen=_MAX_REMEMBERED_BUILD_LINES)

    def format_event(self, event: DeployEvent) -> list[str]:
        """Return the transcript lines for one event."""
        step = event.step
        if step.phase == "task":
            self._workloads_run.add(step.task)
        if step.worker_run:
            self._workloads_run.add(step.worker_run)
        if step.killed_service:
            self._killed_services.add(step.killed_service)
        match event.event:
            case "done":
                return self._format_done(step)
            case "failed":
                return self._format_failure(step)
            case _:
                return self._format_progress(step)

    @property
    def changed_services(self) -> set[str]:
        """Return the names of the services that were created or updated."""
        return {name for name, action in self.actions.items() if action in ("create", "update")}

    def format_changed_service_addresses(
        self, routes: Iterable[RouteRow], ports: Iterable[PublishedPortRow]
    ) -> list[str]:
        """Return a line for each route and port of the changed services."""
        entries = [(route.service, format_route_address(route)) for route in routes]
        entries += [(port.service, format_port_address(port)) for port in ports]
        changed = self.changed_services
        return [
            f"  {sanitize_line(service)}: {sanitize_line(address)}"
            for service, address in entries
            if service in changed
        ]

    def _format_progress(self, step: ProgressEventData) -> list[str]:
        match step.phase:
            case "waiting":
                self.interrupt_message = f"stopped waiting for {step.waits_for}"
                return [
                    f"  waiting for {sanitize_line(step.waits_for)}: {sanitize_line(step.reason)}"
                ]
            case "started":
                self.deploy_id = step.deploy
            case "building":
                self.interrupt_message = "its build was stopped"
                return [
                    f"  {sanitize_line(step.service)}: building on {sanitize_line(step.node)}..."
                ]
            case "build_output":
                self._build_lines.append(step.message)
                return [f"    {sanitize_line(step.message)}"]
            case "built":
                if not self.deploy_id:  # parallel builds that precede the deploy's own elapsed time
                    self._early_build_s = max(self._early_build_s, step.elapsed or 0.0)
                return [f"  {sanitize_line(step.service)}: built ({format_seconds(step.elapsed)})"]
            case "pulling" if not step.image:
                return ["  pulling images..."]
            case "pulling":
                return self._format_pull(step)
            case "scheduled":
                return [f"  {sanitize_line(step.service)}: scheduled on {sanitize_line(step.node)}"]
            case "healthy" if not step.alloc:
                return [
                    f"  {sanitize_line(step.service)}: healthy ({format_seconds(step.elapsed)})"
                ]
            case "task" if step.elapsed is None:
                return [f"  {sanitize_line(step.task)}: running on {sanitize_line(step.node)}"]
            case "task":
                return [f"  {sanitize_line(step.task)}: done ({format_seconds(step.elapsed)})"]
            case "stopped":
                self._stopped_old_instances = True
                if self.actions.get(step.service) != "remove":
                    return [f"  {sanitize_line(step.service)}: old instance stopped"]
            case "warning":
                return [format_warning(sanitize_line(step.message))]
            case _:  # includes phases from newer versions
                pass
        return []

    def _format_pull(self, step: ProgressEventData) -> list[str]:
        now_s = self._now_s()
        key = (step.image, step.node)
        if now_s - self._pull_shown_s.setdefault(key, now_s) < PULL_LINE_INTERVAL_S:
            return []
        self._pull_shown_s[key] = now_s
        progress = "waiting for the image's manifest"
        if step.total:
            progress = f"{(step.bytes or 0) / 1e6:.1f} of {step.total / 1e6:.1f} MB"
            if step.bytes == step.total:
                progress += ", unpacking"
        return [f"  pulling {sanitize_line(step.image)} on {sanitize_line(step.node)}: {progress}"]

    def _format_elapsed(self, end: ProgressEventData) -> str:
        return format_seconds(self._early_build_s + (end.elapsed or 0.0))

    def _format_done(self, step: ProgressEventData) -> list[str]:
        if step.changed == 0:
            return ["  no changes"]
        removed = sorted(name for name, action in self.actions.items() if action == "remove")
        return [
            *(f"  {sanitize_line(name)}: removed" for name in removed),
            f"  deployed ({self._format_elapsed(step)})",
        ]

    def _format_failure(self, step: ProgressEventData) -> list[str]:
        prefix = f"{sanitize_line(step.service)}: " if step.service else ""
        lines = []
        if step.outcome != "cancelled":
            reason = step.reason
            if reason.startswith(f"{step.service} cannot "):
                reason = reason.removeprefix(f"{step.service} ")
            lines.append(f"  {prefix}failed: {sanitize_line(reason)}")
            # Do not repeat build output that was already printed.
            lines += [
                f"    {sanitize_line(line)}" for line in step.logs if line not in self._build_lines
            ]
            if hint := suggest_longer_deadline(step.reason):
                lines.append(f"    hint: {hint}")
        lines.append("  rolling back...")
        remains = ["previous revisions restored"] if self._stopped_old_instances else []
        remains += [
            f"any changes by {sanitize_line(name)} remain" for name in sorted(self._workloads_run)
        ]
        remains += [
            f"{sanitize_line(name)} was interrupted" for name in sorted(self._killed_services)
        ]
        if step.volumes:
            remains.append(f"new volumes remain: {sanitize_line(', '.join(step.volumes))}")
        final_state = "; ".join(remains) or "nothing changed"
        elapsed = self._format_elapsed(step)
        match step.outcome:
            case "rollback_failed":
                result = sanitize_line(step.message) or (
                    "an old container has not started, or a new one has not stopped; check them "
                    "with: mill ps"
                )
                lines.append(f"  rollback failed ({elapsed}): {result}")
            case "cancelled":
                lines.append(f"  cancelled ({elapsed}): {final_state}")
            case _:
                lines.append(f"  rolled back ({elapsed}): {final_state}")
        return lines


def format_route_address(route: RouteRow) -> str:
    """Return the URL at which a route can be reached.

    If the host does not resolve to the cluster, as with `mill dev`, return a curl command that sets
    the host.
    """
    if route.host == "*":
        return route.address
    is_localhost = route.host == "localhost" or route.host.endswith(".localhost")
    if is_localhost or not is_loopback(parse_host(route.address)):
        return route.url
    if route.certificate_ends:
        url = route.url.replace("*", "any")
        authority = url.partition("://")[2].partition("/")[0]
        return f"curl --resolve {authority}:{parse_host(route.address)} {url}"
    return f"curl -H 'Host: {route.host.replace('*', 'any')}' {route.address}"


def format_port_address(port: PublishedPortRow) -> str:
    """Format a TCP or UDP port as `protocol://host:port`."""
    return f"{port.protocol}://{port.address}"


def format_seconds(duration_s: float | None) -> str:
    """Format a duration like `4.8s` or `1h30m`."""
    return format_human_duration(duration_s or 0.0, compact=True, tenths_below_s=3600)


def sanitize_line(text: str) -> str:
    """Make untrusted text safe to print on one line, without control characters."""
    return printable(text.expandtabs())
