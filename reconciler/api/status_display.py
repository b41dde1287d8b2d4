"""Name the states of runs, volumes, routes and deploys, for both the CLI and web UI."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from reconciler.api.types.rows import DeployRecord, PublishedPortRow, RouteRow, TaskRunRow
    from reconciler.api.types.volumes import VolumeRow

_PROTECTION_WORDS = {"auth": "password", "forward_auth": "forward auth", "allow": "allowlist"}


def is_run_active(run: TaskRunRow) -> bool:
    """Return whether a run has not ended, or may still be running on a node that is down."""
    return run.unknown or run.status not in ("stopped", "failed", "lost")


def classify_run(run: TaskRunRow) -> str:
    """Return `succeeded`, `unknown`, or else the run's status. A killed run is `stopped`."""
    if run.unknown:
        return "unknown"
    return "succeeded" if run.status == "stopped" and run.exit_code == 0 else run.status


def describe_run_result(run: TaskRunRow) -> str:
    """Return a run's status with its reason, such as `failed: timed out after 1m`."""
    result = classify_run(run)
    if run.reason.startswith(result):
        return run.reason
    return f"{result}: {run.reason}" if run.reason else result


def classify_volume(volume: VolumeRow) -> str:
    return "held" if volume.held else volume.status


def describe_certificate(route: RouteRow) -> str:
    """Describe the origin and the expiry date of a route's certificate."""
    origin = route.certificate_by or route.certificate
    if not origin:
        return route.certificate_error or "cluster CA"
    if not route.certificate_ends:
        return route.certificate_by or f"{origin}: not served"
    state = "expired" if route.certificate_expired else "until"
    return f"{origin}, {state} {route.certificate_ends[:10]}"


def describe_diverted_traffic(route: RouteRow) -> str:
    """Describe where a route sends requests other than to its service, or return ""."""
    if route.closed:
        return "closed with 503: see mill alarms"
    if route.redirect:
        return f"redirected to {route.redirect}"
    if route.maintenance:
        return "the maintenance page"
    return ", ".join(f"{percent}% to {name}" for name, percent in (route.split or {}).items())


def describe_protection(row: RouteRow | PublishedPortRow) -> str:
    """Describe what keeps visitors out of a route or a port, or return "" if it is public."""
    words = dict(_PROTECTION_WORDS)
    if open_paths := getattr(row, "open_paths", ()):
        words["auth"] += f" (except {' and '.join(open_paths)})"
    return ", ".join(words.get(name, name) for name in row.protection or ())


def list_outages(record: DeployRecord) -> list[str]:
    """Return a phrase for each service that a deploy has taken down."""
    return [
        f"{name} is down, because the deploy stopped its old version first"
        if name in (record.still_down or ())
        else f"{name} was down during the deploy, which stopped its old version first"
        for name in record.down or ()
    ]
