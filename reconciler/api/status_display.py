"""Name the states of runs, volumes, certificates and deploys, for both the CLI and web UI."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from reconciler.api.types.rows import DeployRecord, RouteRow, TaskRunRow
    from reconciler.api.types.volumes import VolumeRow


def classify_run(run: TaskRunRow) -> str:
    """Return `succeeded`, `unknown`, or else the run's status. A killed run is `stopped`."""
    if run.unknown:
        return "unknown"
    return "succeeded" if run.status == "stopped" and run.exit_code == 0 else run.status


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


def list_outages(record: DeployRecord) -> list[str]:
    """Return a phrase for each service that a deploy has taken down."""
    return [
        f"{name} is down, because the deploy stopped its old version first"
        if name in (record.still_down or ())
        else f"{name} was down during the deploy, which stopped its old version first"
        for name in record.down or ()
    ]
