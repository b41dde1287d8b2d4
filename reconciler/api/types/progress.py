"""The data of the events that report the progress of a deploy or another job."""

from __future__ import annotations

import msgspec

from reconciler.api.types.answers import Problem


class ProgressEventData(msgspec.Struct, frozen=True, kw_only=True):
    """The decoded `data:` of an event in a deploy, drain or backup stream.

    It has the fields of all phases: absent fields get defaults, and fields from newer versions are
    ignored. Times are in seconds and sizes in bytes.
    """

    phase: str = ""
    deploy: str = ""
    services: int | None = None
    service: str = ""
    alloc: str = ""
    node: str = ""
    image: str = ""
    bytes: int | None = None
    total: int | None = None
    cached: bool | None = None
    elapsed: float | None = None
    reason: str = ""
    message: str = ""
    success: bool | None = None
    outcome: str = ""
    changed: int | None = None
    logs: tuple[str, ...] = ()
    left: int | None = None
    volume: str = ""
    volumes: tuple[str, ...] = ()
    outages: tuple[str, ...] = ()
    snapshot: str = ""
    task: str = ""
    run: str = ""
    worker_run: str = ""
    killed_service: str = ""
    waits_for: str = msgspec.field(name="for", default="")
    problem: Problem | None = None
