"""A deploy that fails after its migration has changed something, and mill says so everywhere."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from reconciler.plan.releases.migrations import list_migrations_run_by
from tests.releases.cluster import running_cluster
from tests.releases.forge import WORKER_MANIFEST, Files
from tests.releases.world import StoryWorld

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[StoryWorld]:
    with running_cluster(tmp_path) as cluster:
        world = StoryWorld(cluster)
        world.set_up(Files())
        cluster.has_traffic = False
        yield world
        assert not cluster.loop.errors


def push(world: StoryWorld, subject: str, **changes: str) -> str:
    commit = world.forge.push(subject, replace(Files(), **changes))
    world.settle()
    return commit.sha[:7]


def test_alarms_name_the_failed_commit_whose_migration_ran(world: StoryWorld) -> None:
    push(world, "Add a footer", web="v2-500")
    push(world, "Break the start", web="v3-sick")
    assert "impact: none" in world.ada.read("mill alarms")
    commit = push(world, "Rename a column", web="v4-sick", worker="v2")
    push(world, "Break the start again", web="v5-sick")
    world.cluster.has_traffic = True
    world.cluster.wait(60)
    alarms = {row["kind"]: row for row in world.reader.get_json("/v1/alarms")["alarms"]}
    warning = f"the migration migrate-staging ran for {commit} and is not undone"
    impact = f"the previous version is still running; {warning}, but may have changed nothing"
    assert alarms["source"]["who"] == impact
    assert alarms["errors"]["last_change"]["summary"].startswith("Rename a column (failed, but")
    assert "roll it back" not in alarms["errors"]["hint"]
    assert warning in world.ada.read("mill git rollback staging --dry-run")


def test_failed_manual_deploy_names_its_migration(world: StoryWorld) -> None:
    text = WORKER_MANIFEST % {"worker": "v2"}
    Path("worker.mill").write_text(text.replace("worker:v2", "worker:v2-sick"))
    result = world.admin.run("mill deploy worker.mill")
    assert "any changes by migrate remain" in result.text
    assert "nothing changed" not in result.text
    alarms = world.ada.read("mill alarms")
    assert "the migration migrate ran" in alarms
    assert "impact: none" not in alarms
    page = world.ada.open_page(f"/deploys/{world.list_deploys()[-1]['id']}")
    assert "is not undone" in page.text

    cluster = world.cluster
    failed = cluster.processes[cluster.log.leader].node.ledger.state.deploys[
        world.list_deploys()[-1]["id"]
    ]
    only_field = msgspec.structs.replace(failed, warnings=())
    as_of_older_node = msgspec.structs.replace(failed, migrations_run=())
    for record in (only_field, as_of_older_node):
        assert list_migrations_run_by(record) == ["migrate"]
