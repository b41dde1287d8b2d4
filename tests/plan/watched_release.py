"""One release in its watch, for tables that change one fact at a time.

The source `prod` has deployed the commit OLD and then NEW. NEW has replaced `web`, which is routed
and runs on node-1, and `worker` on node-2. It has left `db` on node-3 unchanged.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Source
from reconciler.language.spec import ImageBuildSpec
from reconciler.plan.worker_failures import list_replicas
from tests.plan.cluster import make_routes, make_service, make_three_node_cluster

OLD = "a" * 40
NEW = "b" * 40
NEXT = "c" * 40
WATCH_MS = 20_000
WEB = make_service(
    "web", image="app:2", routes=make_routes("a.test"), watch_ms=WATCH_MS, nodes=("node-1",)
)
WORKER = make_service("worker", image="app:2", port=None, nodes=("node-2",))
DB = make_service("db", nodes=("node-3",))


def _deploy_both_commits() -> State:
    cluster = make_three_node_cluster()
    for commit, image in ((OLD, "app:1"), (NEW, "app:2")):
        plan = cluster.plan(
            replace(WEB, image=image), replace(WORKER, image=image), DB, owner="prod"
        )
        deploy = cluster.execute_plan(plan, DeployTrigger(kind="git", source="prod", commit=commit))
    state = cluster.state
    watched = replace(state.deploys[deploy], pulls_done=True)
    source = Source(name="prod", url="https://git.test/a", status="synced", head=NEW, applied=NEW)
    return replace(state, deploys=state.deploys | {deploy: watched}, sources={"prod": source})


_STATE = _deploy_both_commits()
DEPLOY = _STATE.oldest_watched_deploy_id
ALLOCS = {name: list_replicas(_STATE, name)[0].id for name in _STATE.services}
ALLOCS["standby"] = next(alloc.id for alloc in _STATE.allocations.values() if alloc.standby)


def edit_release(edits: dict[str, object]) -> State:
    """Return the state with some fields changed. Each key is `RECORD.FIELD`.

    The records are `state`, `source`, NEW's `deploy` and its `origin`, a node, an allocation of
    ALLOCS, and a service's `NAME.service`, `NAME.spec` and `NAME.change`.
    """
    state = _STATE
    for key, value in edits.items():
        *record, field = key.split(".")
        state = _edit_record(state, record, {field: value})
    return state


def _edit_record(state: State, record: list[str], fields: dict[str, object]) -> State:
    def edit(table: str, key: str, **values: object) -> State:
        rows = getattr(state, table)
        return replace(state, **{table: {**rows, key: replace(rows[key], **values)}})

    match record:
        case ["state"]:
            return replace(state, **fields)
        case ["source"]:
            return edit("sources", "prod", **fields)
        case ["deploy"]:
            return edit("deploys", DEPLOY, **fields)
        case ["origin"]:
            return edit("deploys", DEPLOY, origin=replace(state.deploys[DEPLOY].origin, **fields))
        case [name, "service"]:
            return edit("services", name, **fields)
        case [name, "spec"]:
            return edit("specs", state.live_revision(name).spec_hash, **fields)
        case [name, "change"]:
            changes = (
                replace(change, **fields) if change.service == name else change
                for change in state.deploys[DEPLOY].changes
            )
            return edit("deploys", DEPLOY, changes=tuple(changes))
        case [name] if name in ALLOCS:
            return edit("allocations", ALLOCS[name], **fields)
        case _:
            return edit("nodes", *record, **fields)


RUNNING = {"state.active_deploy": DEPLOY, "deploy.outcome": "running", "deploy.committed": False}
BUILDING = RUNNING | {"web.spec.build": ImageBuildSpec(content="c"), "web.change.digest": ""}
"""Edits that take NEW's deploy back to before its switch, or to its build."""
