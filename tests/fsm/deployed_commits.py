from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    DeployTrigger,
    OriginKind,
    Service,
    ServiceChange,
    Source,
)

WATCH_MS = 100
WEB = ServiceChange(service="web", action="update", owner="staging", watch_ms=WATCH_MS)


def deploy(at_ms: int, commit: str, kind: OriginKind = "git", **fields: object) -> Deploy:
    record = Deploy(
        id=f"d-{at_ms}",
        changes=(WEB,),
        origin=DeployTrigger(kind=kind, source="staging", commit=commit),
        started_ms=at_ms,
        ended_ms=at_ms,
        deadline_ms=0,
        outcome="deployed",
        committed=True,
    )
    return replace(record, **fields)


def make_state(applied: str, *deploys: Deploy, **web_fields: object) -> State:
    return State(
        sources={"staging": Source(name="staging", url="", applied=applied)},
        deploys={record.id: record for record in deploys},
        services={"web": Service(name="web", vip="", owner="staging", **web_fields)},
    )


WEB_HOTFIX = replace(WEB, diverged=True)


def hotfix(at_ms: int, **fields: object) -> Deploy:
    return deploy(at_ms, "", "manual", **{"changes": (WEB_HOTFIX,), **fields})
