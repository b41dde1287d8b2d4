"""Messages name the user and the release that are really concerned."""

from __future__ import annotations

import pytest

from tests.side_effects.world import World

pytestmark = pytest.mark.slow


def test_change_names_the_user_who_asked_for_a_commit(world: World) -> None:
    world.release()
    ada = world.create_user("ada", "--role admin")
    for command in ("mill hotfix discard worker", "mill git sync prod --discard-hotfix --retry"):
        world.run("mill scale worker=2")
        world.run(command, user=ada)
        change = world.reader.get_json("/v1/changes")["changes"][0]
        assert (change["by"], change["summary"][:21]) == ("ada", "Deployed worker from "), command

    world.edit("shop/app.mill", 'WEB = "1"', 'WEB = "2"')
    world.release()
    world.edit("shop/app.mill", 'WORKER = "1"', 'WORKER = "2"')
    world.deploy("hotfix")
    world.run("mill rollback web")
    world.cluster.wait(60)
    assert any("web was rolled back by root" in text for text in world.cluster.forge.notifications)
