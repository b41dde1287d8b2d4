"""Previews in the state machine: removing one deletes its own volumes and no others."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import extract_backup_contents
from reconciler.fsm.state_records import Preview, PreviewSettings, Source
from reconciler.language.spec import PreviewOriginalName, ServiceSpec, Volume
from tests.fsm.machine import FsmDriver, make_cluster, make_service

PRODUCTION_VOLUME = Volume(name="data", path="/data", size_bytes=10**9)
PREVIEW_VOLUME = replace(PRODUCTION_VOLUME, name="data-login")


def make_preview_service(volume: Volume = PREVIEW_VOLUME) -> ServiceSpec:
    return replace(
        make_service("db-login", volumes=(volume,)),
        preview_alias=PreviewOriginalName("app-login", "db"),
    )


@pytest.fixture
def machine() -> FsmDriver:
    """Return a cluster that runs `db` in production and `db-login` in a preview, each with a
    volume.
    """
    machine = make_cluster()
    machine.deploy(make_service("db", volumes=(PRODUCTION_VOLUME,)))
    for command in (
        c.PutSource(Source(name="app", url="/srv/app")),
        c.SetPreviews("app", PreviewSettings(host="p.example.com")),
        c.BeginPreview(
            Source(name="app-login", url="/srv/app", branch="login"),
            Preview(parent_source="app", ref="refs/heads/login", slug="login"),
        ),
    ):
        assert not machine.submit(command)
    machine.deploy(make_preview_service())
    return machine


def remove_service(machine: FsmDriver, name: str) -> None:
    deploy = machine.start_deploy(remove=(name,))
    assert not machine.submit(c.CommitDeploy(deploy))
    assert not machine.submit(c.ConfirmDeployRoutes(deploy))
    for alloc in machine.state.active_allocs_of_service(name):
        machine.advance_alloc(alloc.id, "stopped")
    assert not machine.submit(c.FinishDeploy(deploy))


def test_ending_preview_deletes_only_its_own_volumes(machine: FsmDriver) -> None:
    assert "db-login" in machine.submit(c.EndPreview("app-login")), "it runs"
    remove_service(machine, "db-login")
    assert not machine.submit(c.EndPreview("app-login"))
    state = machine.state
    assert (sorted(state.sources), state.preview_sources) == (["app"], {})
    assert [copy.reason for copy in state.volumes["data-login"].copies] == ["deleted"]
    assert (state.volumes["data"].node, state.volumes["data"].copies) == ("node-1", ())


def test_ending_preview_keeps_volume_that_existed_before_it() -> None:
    machine = make_cluster()
    machine.deploy(make_service("old", volumes=(PREVIEW_VOLUME,)))
    remove_service(machine, "old")
    for command in (
        c.PutSource(Source(name="app", url="/srv/app")),
        c.SetPreviews("app", PreviewSettings(host="p.example.com")),
        c.BeginPreview(
            Source(name="app-login", url="/srv/app"),
            Preview(parent_source="app", ref="refs/heads/login", slug="login"),
        ),
    ):
        assert not machine.submit(command)
    machine.deploy(
        make_preview_service()
    )  # admission rejects this, but the state machine must cope
    remove_service(machine, "db-login")
    assert not machine.submit(c.EndPreview("app-login"))
    assert machine.state.volumes["data-login"].node == "node-1"


@pytest.mark.parametrize("name", ["app", "nobody"])
def test_end_preview_is_rejected_for_non_preview(machine: FsmDriver, name: str) -> None:
    before = machine.state.volumes
    assert (
        machine.submit(c.EndPreview(name)) == f"cannot delete the preview: {name} is not a preview"
    )
    assert machine.state.volumes is before


def test_second_preview_of_branch_and_preview_of_preview_are_rejected(machine: FsmDriver) -> None:
    assert "already has a preview" in machine.submit(
        c.BeginPreview(
            Source(name="other", url="/srv/app"),
            Preview(parent_source="app", ref="refs/heads/login", slug="other"),
        )
    )
    assert "itself a preview" in machine.submit(
        c.SetPreviews("app-login", PreviewSettings(host="x.y"))
    )


def test_preview_decisions_survive_settings_update(machine: FsmDriver) -> None:
    assert not machine.submit(c.RecordPreviewDecision("app", "refs/pull/1/head", "a" * 40, True))
    assert not machine.submit(
        c.SetPreviews("app", PreviewSettings(host="q.example.com", max_previews=2))
    )
    assert [decision.ref for decision in machine.state.previews["app"].decisions] == [
        "refs/pull/1/head"
    ]


def test_cluster_backup_has_preview_settings_but_no_previews(machine: FsmDriver) -> None:
    backup = extract_backup_contents(machine.state)
    assert (sorted(backup.sources), sorted(backup.previews)) == (["app"], ["app"])
    assert "db" in backup.services


def test_volume_seeded_from_backup_belongs_to_preview_and_ends_with_it(machine: FsmDriver) -> None:
    new = "more-login"
    assert not machine.submit(
        c.BeginBackupJob(
            job="j", kind="restore", volume=new, node="node-1", like="data", preview="app-login"
        )
    )
    assert "the restore of more-login" in machine.submit(
        c.EndPreview("app-login")
    ) or "db-login" in machine.submit(c.EndPreview("app-login"))
    assert not machine.submit(c.ActivateRestoredVolume(new, "j", "line"))
    assert not machine.submit(c.EndBackupJob(volume=new, job="j"))
    assert machine.state.volumes[new].preview == "app-login"
    remove_service(machine, "db-login")
    assert not machine.submit(c.EndPreview("app-login"))
    assert [copy.reason for copy in machine.state.volumes[new].copies] == ["deleted"]
    assert new not in machine.state.backups
