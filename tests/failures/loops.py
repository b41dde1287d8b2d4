"""Every loop of mill, with the item in which scenarios_loops.py injects an exception."""

from __future__ import annotations

import re

from tests.failures.rows import ROOT

ITEM_KINDS = {
    "links": "node",
    "deploys": "deploy",
    "retire": "allocation",
    "heal": "allocation",
    "schedules": "task",
    "runs": "run",
    "drain": "allocation",
    "watch": "deploy",
    "errors": "service",
    "sources": "source",
    "backups": "volume",
    "volumes": "volume",
    "alarms": "receiver",
    "images": "image",
    "repositories": "repository",
    "edge": "service",
    "volume sizes": "volume",
    "log exports": "log export",
}
"""The loops that get an exception in one item, with that item's kind."""

WITH_RARE_ITEMS = {
    *("previews", "updates", "statuses", "stage traffic", "certificates", "versions", "devices"),
    *("spares", "local restarts", "drift correction", "pruning", "rebuild", "verifications"),
    *("git caches", "returns", "oom scores", "folders"),
}
"""Loops that contain each item, but have none in that scenario. They fail there only as a whole."""

WITHOUT_ITEMS = {
    "network repair",
    *("alarm history", "name servers", "outside", "departure", "presence"),
    *("trim", "token uses", "found", "orphans", "members", "drift", "keys", "undrain"),
    *("oom events", "metrics", "network policy", "containerd", "disk cleanup", "restart records"),
    *("leadership", "node certificate", "peer pings", "node addresses", "ports", "log process"),
    *("lag", "port probes", "clock", "resources", "disk reserve", "log timestamps"),
    *("network overlaps", "tunnels", "host checks", "firewall", "peer routes", "uplink"),
}
"""Loops whose pass is one operation, or reads nothing that a user has stored."""

ONLY_ON_MACHINES = {
    "network repair",
    *("keys", "spares", "undrain", "network overlaps", "tunnels", "host checks", "firewall"),
    *("port probes", "name servers", "departure"),
}
"""The loops that `mill dev` does not run."""


def find_loops() -> set[str]:
    """Return the name of every loop that the source declares."""
    return {
        name
        for path in (ROOT / "reconciler").rglob("*.py")
        for name in re.findall(r'SupervisedLoop\(\s*"([^"]+)"', path.read_text())
    }
