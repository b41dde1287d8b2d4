"""Map the names in a source's manifest to the names in the cluster.

They differ if the source is an environment: `web` runs as `web-staging`.
"""

from __future__ import annotations

from reconciler.fsm.state_records import Source
from reconciler.language.suffixed_names import (
    environment_secret_name,
    matches_any_pattern,
    suffixed_name,
)

PRODUCTION_NAMES = frozenset(("", "production", "prod"))
"""The environments that count as production."""


def stored_workload_name(source: Source | None, name: str) -> str:
    """Return the cluster's name for the service, task or volume `name` of a source's manifest."""
    return suffixed_name(name, source.environment) if source and source.environment else name


def stored_secret_name(source: Source | None, name: str) -> str:
    """Return the cluster's name for the secret `name` of a source's manifest.

    Before writing to that secret, check `is_shared_production_secret`.
    """
    if source is None or not source.environment:
        return name
    return environment_secret_name(name, source.environment, source.shared_secrets)


def is_shared_production_secret(source: Source | None, name: str) -> bool:
    """Return True if the source is an environment that uses production's secret `name`.

    The environment may read such a secret, but must never create, change or delete it.
    """
    return bool(source and source.environment and matches_any_pattern(name, source.shared_secrets))
