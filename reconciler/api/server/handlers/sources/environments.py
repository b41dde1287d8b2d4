"""Validate the environment settings of a git source."""

from __future__ import annotations

import re
from collections.abc import Iterable

from msgspec.structs import replace

from reconciler.errors import Conflict, Unprocessable
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.language.routes import normalize_host
from reconciler.language.shared_limits_and_parsers import NAME_RE

MAX_ENVIRONMENT_CHARS = 20
"""Half of the limit for a service's name, so that the renamed service is still recognizable."""
MAX_SECRET_PATTERNS = 50
SECRET_PATTERN_RE = re.compile(r"[A-Za-z0-9*?._-]{1,128}")


def with_validated_environment(
    state: State, source: Source, environment: str, host: str, shared_secrets: Iterable[str]
) -> Source:
    """Return the source with these environment settings.

    Raises Unprocessable if they are invalid, and Conflict if a preview or another environment has
    that name or host.
    """
    patterns = tuple(sorted(set(shared_secrets)))
    if not environment:
        if host or patterns:
            raise Unprocessable(
                f"--environment-host and --secrets apply only to an environment, and source "
                f"{source.name} is not one",
                hint="add the source with --environment NAME",
            )
        return source
    if len(environment) > MAX_ENVIRONMENT_CHARS or not NAME_RE.fullmatch(environment):
        raise Unprocessable(
            f"invalid environment name {environment[:60]!r}",
            hint=f"use at most {MAX_ENVIRONMENT_CHARS} lowercase letters, digits and single '-', "
            "starting with a letter",
        )
    if len(patterns) > MAX_SECRET_PATTERNS or not all(map(SECRET_PATTERN_RE.fullmatch, patterns)):
        raise Unprocessable(
            f"invalid secret patterns for environment {environment}",
            hint=f"use at most {MAX_SECRET_PATTERNS} names or patterns, such as smtp.*",
        )
    source = replace(
        source,
        environment=environment,
        environment_host=_normalize_environment_host(host) if host else "",
        shared_secrets=patterns,
    )
    _check_environment_is_free(state, source)
    return source


def _normalize_environment_host(raw_host: str) -> str:
    host, error = normalize_host(raw_host)
    if error or "*" in host:
        raise Unprocessable(
            f"invalid environment host {raw_host[:80]!r}",
            hint="use a host name without a wildcard, scheme or port, such as staging.example.com",
        )
    return host


def _check_environment_is_free(state: State, source: Source) -> None:
    for name, preview in sorted(state.preview_sources.items()):
        if preview.slug == source.environment:
            raise Conflict(
                f"cannot use the environment name {source.environment}: the services of preview "
                f"{name} already end in -{preview.slug}",
                hint=f"choose another name, or remove the preview with: mill git remove {name}",
            )
    for name, other in sorted(state.sources.items()):
        if (
            source.environment_host
            and other.environment_host == source.environment_host
            and other.environment != source.environment
            and name != source.name
        ):
            raise Conflict(
                f"host {other.environment_host} is already used by environment "
                f"{other.environment} (source {name})",
                hint="choose another --environment-host",
            )
