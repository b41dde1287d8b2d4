"""Volume locations in the state machine, across moves, deletions and node failures."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure, VolumeRecord, VolumeRecovery
from reconciler.language.spec import (
    PreviewOriginalName,
    TaskSpec,
    Volume,
    encode_canonical_spec,
    spec_hash,
)
from tests.fsm.machine import FsmDriver, make_cluster, make_service

DATA_VOLUME = Volume(name="data", path="/data", size_bytes=10**9)


def make_cluster_in_format(node_format: int, nodes: int = 1) -> FsmDriver:
    machine = make_cluster(nodes)
    upgraded = {name: replace(n, format=node_format) for name, n in machine.state.nodes.items()}
    machine.state = replace(machine.state, nodes=upgraded)
    return machine


@pytest.fixture
def machine() -> FsmDriver:
    """Return a two-node cluster that runs `db` with the volume `data` on node-1."""
    machine = make_cluster_in_format(12, nodes=2)
    machine.deploy(make_service("db", volumes=(DATA_VOLUME,)))
    return machine


def data_volume_record(machine: FsmDriver) -> VolumeRecord:
    return machine.state.volumes["data"]


def mark_node_down(machine: FsmDriver, node: str = "node-1") -> None:
    assert not machine.submit(c.SetNodeStatus(node, "down", "silent"))


def schedule_replacement(machine: FsmDriver, node: str) -> str:
    return machine.submit(
        c.ScheduleAlloc(alloc=f"db-{machine.state.index}", service="db", node=node, slot=0)
    )


def start_run(machine: FsmDriver, node: str = "node-1") -> str:
    """Start the run `job-1`, which mounts the volume `data`. Return the reason for a rejection."""
    task = TaskSpec(name="job", image="job:1", volumes=(DATA_VOLUME,))
    key = spec_hash(task)
    submit_all(machine, c.StoreSpec(key, 0, 1, encode_canonical_spec(task), kind="task"))
    return machine.submit(c.StartRun(run="job-1", name="job", spec_hash=key, digest="d", node=node))


def test_volume_is_bound_to_node_of_first_container(machine: FsmDriver) -> None:
    assert (data_volume_record(machine).node, data_volume_record(machine).has_data) == (
        "node-1",
        True,
    )
    assert data_volume_record(machine).folder.startswith("data.")
    mark_node_down(machine)
    assert (
        schedule_replacement(machine, "node-2")
        == "cannot use the volume on node-2: volume data is on node-1, not on node-2"
    )


def test_failed_first_start_does_not_bind_volume() -> None:
    machine = make_cluster(nodes=2)
    deploy = machine.start_deploy(make_service("db", volumes=(DATA_VOLUME,)))
    (first,) = machine.schedule_allocs(deploy)
    retry = c.ScheduleAlloc(
        alloc="db-2", service="db", node="node-2", slot=0, deploy=deploy, attempt=1, replaces=first
    )
    assert "is already used by" in machine.submit(retry)
    assert "is on node-1" in start_run(machine, "node-2"), "its container may write at any time"
    machine.advance_alloc(first, "starting", "failed")
    assert not machine.submit(retry)
    assert data_volume_record(machine).node == "node-2"
    assert [copy.node for copy in data_volume_record(machine).copies] == ["node-1"]


def test_move_stops_volume_users_and_allows_restart_only_on_target(machine: FsmDriver) -> None:
    assert not machine.submit(c.MoveVolumes(("data",), "node-2"))
    (alloc,) = machine.state.active_allocs_of_service("db")
    assert (alloc.status, alloc.live) == ("stopping", False)
    assert data_volume_record(machine).node == "node-1", "until the log says otherwise"
    machine.advance_alloc(alloc.id, "stopped")
    assert (
        schedule_replacement(machine, "node-1")
        == "cannot use the volume on node-1: volume data is moving to node-2"
    )
    before, move = data_volume_record(machine).folder, data_volume_record(machine).move
    assert not machine.submit(c.EndVolumeMove(("data",)))
    assert move is not None
    assert (data_volume_record(machine).node, data_volume_record(machine).folder) == (
        "node-2",
        move.folder,
    )
    assert [
        (copy.node, copy.folder, copy.reason) for copy in data_volume_record(machine).copies
    ] == [("node-1", before, "moved")]
    assert (
        schedule_replacement(machine, "node-1")
        == "cannot use the volume on node-1: volume data is on node-2, not on node-1"
    )
    assert not schedule_replacement(machine, "node-2")
    assert not data_volume_record(machine).first_start


def test_volume_without_data_stays_unfilled_after_move() -> None:
    machine = make_cluster(nodes=2)
    deploy = machine.start_deploy(make_service("db", volumes=(DATA_VOLUME,)))
    (alloc,) = machine.schedule_allocs(deploy)
    assert not machine.submit(
        c.RollBackDeploy(deploy, DeployFailure(reason="cancelled", cancelled=True))
    )
    machine.advance_alloc(alloc, "stopped")
    assert not machine.submit(c.EndRollback(deploy, "cancelled"))
    assert not machine.submit(c.MoveVolumes(("data",), "node-2"))
    assert not machine.submit(c.EndVolumeMove(("data",)))
    assert (data_volume_record(machine).node, data_volume_record(machine).has_data) == (
        "node-2",
        False,
    )


def test_failed_move_leaves_volume_on_its_node(machine: FsmDriver) -> None:
    before = data_volume_record(machine)
    assert not machine.submit(c.MoveVolumes(("data",), "node-2"))
    assert not machine.submit(c.EndVolumeMove(("data",), error="no space left on device"))
    assert (data_volume_record(machine).node, data_volume_record(machine).folder) == (
        before.node,
        before.folder,
    )
    assert [(copy.node, copy.reason) for copy in data_volume_record(machine).copies] == [
        ("node-2", "partial")
    ]
    assert (
        machine.submit(c.EndVolumeMove(("data",)))
        == "cannot finish the move: volume data is not moving"
    )


def test_volume_can_be_deleted_only_when_unused(machine: FsmDriver) -> None:
    assert (
        machine.submit(c.DeleteVolume("data"))
        == "cannot delete the volume: volume data is used by db"
    )
    machine.deploy(remove=("db",))
    assert data_volume_record(machine).node == "node-1", "removing a service keeps its volume"
    assert not machine.submit(c.DeleteVolume("data"))
    (copy,) = data_volume_record(machine).copies
    assert (data_volume_record(machine).node, copy.node, copy.reason) == ("", "node-1", "deleted")
    assert not machine.submit(c.RecordVolumeCopyRemoved("data", copy.folder))
    assert not machine.state.volumes


def test_volume_can_be_marked_lost_only_while_its_node_is_down(machine: FsmDriver) -> None:
    assert "is not lost: node-1 is ready" in machine.submit(c.MarkVolumeLost("data"))
    mark_node_down(machine)
    lost = data_volume_record(machine).folder
    assert not machine.submit(c.MarkVolumeLost("data"))
    assert not schedule_replacement(machine, "node-2")
    assert (data_volume_record(machine).node, data_volume_record(machine).has_data) == (
        "node-2",
        False,
    )
    assert data_volume_record(machine).first_start == "pending"
    assert data_volume_record(machine).folder != lost, (
        "what comes back with the node is never taken for it"
    )
    assert [
        (copy.node, copy.folder, copy.reason) for copy in data_volume_record(machine).copies
    ] == [("node-1", lost, "lost")]


def test_volume_stays_bound_to_removed_node(machine: FsmDriver) -> None:
    mark_node_down(machine)
    assert not machine.submit(c.RemoveNode("node-1"))
    assert data_volume_record(machine).node == "node-1"
    assert not machine.submit(c.MarkVolumeLost("data"))


def test_recovered_directory_replaces_volume_data(machine: FsmDriver) -> None:
    """Recovery works only on the volume's node and once per directory, and stops the volume's
    users.
    """
    before = data_volume_record(machine).folder
    keep = c.AdoptOrphanedVolume(name="data", node="node-1", folder="data.left")
    elsewhere = c.AdoptOrphanedVolume(name="data", node="node-2", folder="data.left")
    assert "is on node-1, but the data to recover is on node-2" in machine.submit(elsewhere)
    assert not machine.submit(keep)
    record = data_volume_record(machine)
    assert (record.folder, record.has_data, record.copies[0].folder) == ("data.left", True, before)
    assert [alloc.status for alloc in machine.state.active_allocs_of_service("db")] == ["stopping"]
    assert "already belongs to a volume" in machine.submit(
        c.AdoptOrphanedVolume(name="other", node="node-1", folder="data.left")
    )
    assert not machine.submit(c.AdoptOrphanedVolume(name="new", node="node-2", folder="new.left"))
    assert machine.state.volumes["new"].node == "node-2"


MOVE = c.MoveVolumes(("data",), "node-2")
ADOPT = c.AdoptOrphanedVolume(name="data", node="node-1", folder="data.left")
LOSE = c.MarkVolumeLost("data", True)
HOLD = replace(LOSE, recovery=VolumeRecovery(status="requested"))
RESTORE = c.BeginBackupJob(job="j", kind="restore", volume="data", node="node-1")
BACKUP = replace(RESTORE, kind="backup")
ACTIVATE = c.ActivateRestoredVolume("data", "j")
END_JOB = c.EndBackupJob(volume="data", job="j")
REMOVE_NODE = (c.SetNodeStatus("node-1", "down"), c.RemoveNode("node-1"))


def submit_all(machine: FsmDriver, *commands: c.AnyCommand) -> None:
    for command in commands:
        assert not machine.submit(command)


@pytest.mark.parametrize(
    ("history", "command", "reason"),
    [
        ([c.SetNodeStatus("node-2", "down")], MOVE, "node-2 is down"),
        ([], c.MoveVolumes(("data", "typo"), "node-2"), "typo has no data to move"),
        ([LOSE], MOVE, "data has no data to move"),
        ([], replace(MOVE, to="node-1"), "is already on node-1"),
        ([], replace(MOVE, to="node-3"), "not a node of this cluster"),
        (REMOVE_NODE[:1], MOVE, "volume data: its node node-1 is down"),
        ([MOVE], MOVE, "already moving"),
        (REMOVE_NODE, MOVE, "no longer in the cluster"),
        ([MOVE], c.EndVolumeMove(("data", "typo")), "typo is not moving"),
        ([], c.RecordVolumeCopyRemoved("typo", "data.1"), "has no copy"),
        ([LOSE], c.RecordVolumeCopyRemoved("data", "data.1"), "has no copy"),
        ([], c.DeleteVolume("typo"), "not found"),
        ([], c.MarkVolumeLost("typo"), "not found"),
        ([], replace(HOLD, missing=False), "is not lost"),
        ([LOSE], LOSE, "no data to mark as lost"),
        ([MOVE], LOSE, "is moving"),
        ([HOLD, RESTORE], LOSE, "is being restored"),
        ([], replace(ADOPT, name="new", node="node-9"), "node-9 not found"),
        ([MOVE], ADOPT, "is moving"),
        ([], ACTIVATE, "not being restored"),
        ([BACKUP], ACTIVATE, "not being restored"),
        ([replace(RESTORE, job="other")], ACTIVATE, "not being restored"),
        ([RESTORE, MOVE], ACTIVATE, "is moving"),
        ([RESTORE, MOVE, c.EndVolumeMove(("data",))], ACTIVATE, "moved to node-2"),
        ([HOLD], BACKUP, "is held"),
        (
            [replace(BACKUP, is_implied=True)],
            replace(BACKUP, is_implied=True),
            "in progress",
        ),
        ([], c.RequeueBackupJob("data", "j"), "has ended"),
        ([BACKUP], c.RequeueBackupJob("data", "other"), "has ended"),
        ([], END_JOB, "no longer in progress"),
        ([BACKUP], replace(END_JOB, job="other"), "no longer in progress"),
        ([], c.SetBackupStore(None), "no backup location"),
    ],
)
def test_command_that_does_not_fit_the_volume_is_rejected_and_changes_nothing(
    machine: FsmDriver, history, command, reason: str
) -> None:
    submit_all(machine, *history)
    before = machine.state
    assert reason in machine.submit(command)
    for field in ("volumes", "backups", "allocations"):
        assert getattr(machine.state, field) == getattr(before, field)


@pytest.mark.parametrize("command", [MOVE, ADOPT, ACTIVATE, c.DeleteVolume("data")])
@pytest.mark.parametrize("mounted", ["data", "other"])
def test_deploy_blocks_changes_only_to_the_volumes_that_it_mounts(
    machine: FsmDriver, command, mounted: str
) -> None:
    machine.deploy(remove=("db",))
    submit_all(machine, RESTORE)
    before = data_volume_record(machine)
    deploy = machine.start_deploy(make_service(volumes=(replace(DATA_VOLUME, name=mounted),)))
    assert (deploy in machine.submit(command)) == (mounted == "data")
    assert (data_volume_record(machine) == before) == (mounted == "data")


@pytest.mark.parametrize(("node_format", "is_blocked"), [(10, True), (11, False)])
def test_deploy_allows_the_restore_of_a_volume_that_it_has_not_created_only_if_all_nodes_can(
    node_format: int, is_blocked: bool
) -> None:
    machine = make_cluster_in_format(node_format)
    deploy = machine.start_deploy(make_service(volumes=(DATA_VOLUME,)))
    submit_all(machine, RESTORE)
    assert (deploy in machine.submit(ACTIVATE)) == is_blocked
    assert ("data" not in machine.state.volumes) == is_blocked


def test_deploy_that_leaves_a_service_unchanged_does_not_block_its_move(machine: FsmDriver) -> None:
    deploy_id = machine.start_deploy(machine.state.live_spec("db"))
    deploy = machine.state.deploys[deploy_id]
    deploy = replace(deploy, changes=(replace(deploy.changes[0], action="unchanged"),))
    machine.state = replace(machine.state, deploys={deploy_id: deploy})
    submit_all(machine, MOVE)


@pytest.mark.parametrize("command", [MOVE, ADOPT, HOLD, LOSE])
def test_volume_change_stops_only_the_containers_that_are_in_its_way(
    machine: FsmDriver, command
) -> None:
    machine.deploy(make_service("web", volumes=(replace(DATA_VOLUME, name="other"),)))
    assert not start_run(machine)
    submit_all(machine, command)
    statuses = {alloc.service: alloc.status for alloc in machine.state.allocations.values()}
    assert statuses == {"web": "healthy", "db": "healthy" if command is LOSE else "stopping"}
    assert (machine.state.runs["job-1"].status == "stopping") == (command is MOVE)


def test_run_that_is_already_stopping_keeps_its_reason_during_a_move(machine: FsmDriver) -> None:
    assert not start_run(machine)
    stop = c.SetRunStatus(run="job-1", status="stopping", was="pending", reason="timed out")
    submit_all(machine, stop, MOVE)
    assert machine.state.runs["job-1"].reason == "timed out"


def test_late_exit_of_a_container_does_not_mark_a_lost_volume_as_holding_data(
    machine: FsmDriver,
) -> None:
    (alloc,) = machine.state.allocations
    submit_all(machine, HOLD)
    before = data_volume_record(machine)
    submit_all(
        machine, c.SetAllocStatus(alloc=alloc, status="stopped", was="stopping", exit_code=0)
    )
    assert data_volume_record(machine) == before


def test_unknown_allocation_is_given_up_only_if_its_volume_loses_its_directory(
    machine: FsmDriver,
) -> None:
    machine.deploy(make_service("web", volumes=(replace(DATA_VOLUME, name="other"),)))
    submit_all(
        machine,
        c.SetNodeStatus("node-1", "down", leaves_unknown=True),
        c.ReleasePreviewVolumes(names=("other",)),
        LOSE,
    )
    is_unknown = {alloc.service: alloc.is_unknown for alloc in machine.state.allocations.values()}
    assert is_unknown == {"web": True, "db": False}


FAIL_JOB = replace(END_JOB, error="failed")
REQUEST = c.RequestVolumeRestores(names=("typo", "data"), id="r", by="")


@pytest.mark.parametrize(
    ("history", "status", "copies"),
    [
        ([LOSE, HOLD], "requested", "lost"),
        ([HOLD, LOSE], None, "lost"),
        ([RESTORE, LOSE], None, "lost"),
        ([BACKUP, HOLD, LOSE], None, "lost"),
        ([BACKUP, HOLD, FAIL_JOB], "requested", "lost"),
        ([HOLD, RESTORE, HOLD], "requested", "lost"),
        ([HOLD, RESTORE, END_JOB], "requested", "lost"),
        ([HOLD, RESTORE, FAIL_JOB], "failed", "lost partial"),
        ([HOLD, RESTORE, FAIL_JOB, REQUEST], "requested", "lost partial"),
        ([HOLD, RESTORE, replace(FAIL_JOB, no_backup=True)], "empty", "lost"),
        ([HOLD, RESTORE, REMOVE_NODE[0], FAIL_JOB], "requested", "lost partial"),
        ([HOLD, RESTORE, *REMOVE_NODE, FAIL_JOB], "requested", "lost partial"),
        (
            [
                replace(LOSE, recovery=VolumeRecovery(status="held")),
                RESTORE,
                *REMOVE_NODE,
                FAIL_JOB,
            ],
            "failed",
            "lost partial",
        ),
        ([HOLD, RESTORE, ACTIVATE, FAIL_JOB, REQUEST], "restored", "lost"),
        ([HOLD, RESTORE, ACTIVATE, END_JOB, RESTORE, FAIL_JOB], "restored", "lost partial"),
        ([REQUEST], None, ""),
        ([MOVE, c.EndVolumeMove(("data",)), LOSE, *REMOVE_NODE, LOSE], None, "lost"),
    ],
)
def test_history_decides_whether_a_volume_is_held_and_which_copies_it_has(
    machine: FsmDriver, history, status: str | None, copies: str
) -> None:
    submit_all(machine, *history)
    record = data_volume_record(machine)
    assert (record.recovery and record.recovery.status) == status
    assert [copy.reason for copy in record.copies] == copies.split()


def test_older_copy_outlives_a_failed_restore_and_the_removal_of_another_copy(
    machine: FsmDriver,
) -> None:
    submit_all(machine, ADOPT, replace(ADOPT, folder="data.newest"))
    first, second = data_volume_record(machine).copies
    restore = replace(RESTORE, snapshot=second.folder)
    submit_all(machine, restore, FAIL_JOB, c.RecordVolumeCopyRemoved("data", first.folder))
    assert data_volume_record(machine).copies == (second,)
    submit_all(machine, restore, ACTIVATE)
    assert [copy.folder for copy in data_volume_record(machine).copies] == ["data.newest"]


def test_restore_never_reuses_a_directory_that_is_being_deleted(machine: FsmDriver) -> None:
    directory = data_volume_record(machine).folder
    machine.deploy(remove=("db",))
    submit_all(machine, c.DeleteVolume("data"), replace(RESTORE, snapshot=directory))
    assert machine.state.backups["data"].job.folder != directory


@pytest.mark.parametrize(
    ("node_format", "read_only", "preview", "first_start"),
    [(11, False, "pr", ""), (12, False, "", "pending"), (12, True, "", "")],
)
def test_service_takes_over_the_record_of_a_previews_volume_only_if_all_nodes_can(
    node_format: int, read_only: bool, preview: str, first_start: str
) -> None:
    machine = make_cluster_in_format(node_format)
    volumes = {"data": VolumeRecord(name="data", preview="pr")}
    machine.state = replace(machine.state, volumes=volumes)
    spec = make_service(volumes=(replace(DATA_VOLUME, read_only=read_only),))
    machine.schedule_allocs(machine.start_deploy(spec))
    record = data_volume_record(machine)
    assert (record.preview, record.first_start) == (preview, first_start)


def test_volume_that_is_created_for_a_preview_belongs_to_it() -> None:
    machine, alias = make_cluster_in_format(12), PreviewOriginalName("pr", "web")
    spec = make_service(volumes=(DATA_VOLUME,), preview_alias=alias)
    machine.schedule_allocs(machine.start_deploy(spec))
    assert data_volume_record(machine).preview == "pr"


@pytest.mark.parametrize(
    ("mount", "replicas", "first_start"),
    [
        (DATA_VOLUME, 1, "pending"),
        (DATA_VOLUME, 0, ""),
        (replace(DATA_VOLUME, read_only=True), 1, ""),
        (replace(DATA_VOLUME, name="other"), 1, ""),
    ],
)
def test_volume_that_a_task_creates_awaits_a_first_start_only_if_a_service_will_write_to_it(
    mount: Volume, replicas: int, first_start: str
) -> None:
    machine = make_cluster_in_format(12)
    machine.start_deploy(make_service(volumes=(mount,), replicas=replicas))
    assert not start_run(machine)
    assert data_volume_record(machine).first_start == first_start
