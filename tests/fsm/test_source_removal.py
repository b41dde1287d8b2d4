"""Removing a source releases or removes everything that it owned."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_sources import has_resources_of_removed_sources
from reconciler.fsm.state_records import Source
from tests.fsm.cluster_with_source import SSH_URL, make_cluster_with_source
from tests.fsm.machine import make_service


def test_removal_releases_alarms_and_deletes_keys_that_only_previews_use() -> None:
    machine = make_cluster_with_source(SSH_URL)
    assert not machine.submit(c.RemoveSource("app", release=True))
    assert machine.state.alarms["team"].owner == "manual"
    assert machine.state.secrets == {}


def test_removal_keeps_deploy_key_that_another_source_uses() -> None:
    machine = make_cluster_with_source(SSH_URL)
    assert not machine.submit(
        c.PutSource(Source(name="staging", url=SSH_URL, secret_ref="git.app.key"))
    )
    assert not machine.submit(c.RemoveSource("app", release=True))
    assert list(machine.state.secrets) == ["git.app.key"]


def test_old_command_keeps_its_effect_and_its_orphans_are_released_later() -> None:
    machine = make_cluster_with_source(SSH_URL)
    assert not has_resources_of_removed_sources(machine.state)
    assert not machine.submit(c.RemoveSource("app"))
    assert (machine.state.alarms["team"].owner, len(machine.state.secrets)) == ("app", 2)
    assert has_resources_of_removed_sources(machine.state)
    assert not machine.submit(c.ReleaseOrphanedWorkloads())
    assert machine.state.alarms["team"].owner == "manual"
    assert not has_resources_of_removed_sources(machine.state)


def test_hosted_repository_expires_if_its_last_source_was_a_preview() -> None:
    machine = make_cluster_with_source("mill://app")
    assert not machine.submit(c.RemoveSource("app", release=True))
    assert not machine.submit(c.EndPreview("app-login"))
    assert has_resources_of_removed_sources(machine.state)
    assert not machine.submit(c.ReleaseOrphanedWorkloads())
    assert machine.state.repositories["app"].unfollowed_ms > 0


@pytest.mark.parametrize(("removed", "owner"), [(True, "manual"), (False, "app")])
def test_service_is_released_only_if_its_source_is_gone(removed: bool, owner: str) -> None:
    """A deploy that commits after the removal leaves this state."""
    machine = make_cluster_with_source(SSH_URL)
    machine.deploy(make_service("web"))
    if removed:
        assert not machine.submit(c.RemoveSource("app", release=True))
    web = replace(machine.state.services["web"], owner="app", diverged=True)
    machine.state = replace(machine.state, services={"web": web})
    assert not machine.submit(c.ReleaseOrphanedWorkloads())
    web = machine.state.services["web"]
    assert (web.owner, web.diverged) == (owner, not removed)
