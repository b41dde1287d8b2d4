"""A stop in production gets one reminder after an hour, unless it is deliberate."""

from __future__ import annotations

import pytest

from reconciler.alarms.stop_reminders import evaluate_stop_reminders
from reconciler.fsm.state_records import STOP_REMINDER_MS
from tests.releases import event_loop
from tests.side_effects.world import World

pytestmark = pytest.mark.slow

STOPS = ("mill scale worker=0", "mill tasks report --pause", "mill git suspend prod")


def list_later_reminders(world: World) -> list[str]:
    """Return the reminders that are due in an hour, if a commit then waits for production."""
    state = world.cluster.processes[world.cluster.log.leader].node.ledger.state
    later_ms = state.time_ms + STOP_REMINDER_MS
    return [alarm.id for alarm in evaluate_stop_reminders(state, {"prod": "a" * 40}, later_ms)]


def test_forgotten_stops_are_sent_once_and_end_with_their_own_advice(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_reminders() -> dict[str, dict[str, str]]:
        alarms = world.reader.get_json("/v1/alarms")["alarms"]
        return {row["id"]: row for row in alarms if " is still " in row["what"]}

    world.release()
    world.run("mill git set prod --poll 20s", "mill git set staging --poll 20s")
    staging = ("scale worker-staging=0", "tasks report-staging --pause", "git suspend staging")
    world.run(*(f"mill {stop}" for stop in staging), "mill scale worker-idea=0")
    world.run(*STOPS, user=world.create_user("ada", "--role admin"))
    monkeypatch.setattr(event_loop, "EPOCH_S", event_loop.EPOCH_S + 3500)
    assert not list_reminders()
    world.cluster.wait(150)
    assert list(list_reminders()) == ["stopped:worker", "paused:report"]
    commit = world.push("Fix the checkout")
    world.cluster.wait(150)

    reminders = list_reminders()

    assert list(reminders) == ["stopped:worker", "paused:report", "suspended:prod"]
    assert commit[:7] in reminders["suspended:prod"]["what"]
    for row in reminders.values():
        assert (row["priority"], "ada" in row["what"]) == ("notice", True)
        assert sum(row["line"] in text for text in world.cluster.forge.notifications) == 1
        world.run(row["hint"].rpartition("run: ")[2])
    assert not list_reminders()


def test_reason_or_manifest_makes_a_stop_deliberate(world: World) -> None:
    for option in ("--why", "--reason"):
        world.run(*(f"{stop} {option} freeze" for stop in STOPS), *STOPS)
        assert list_later_reminders(world) == []
        world.run("mill scale worker=1", "mill tasks report --resume", "mill git resume prod")
    assert "drifted" not in world.run("mill alarms")
    (form,) = (
        form
        for form in world.admin.open_page("/services/worker").find_all("form")
        if form.attributes["action"].endswith("/scale")
    )
    assert "reason" in {field.attributes.get("name") for field in form.find_all("input")}
    world.admin.submit(form, replicas="0", reason="später")
    world.settle()
    assert not world.cluster.list_versions("worker")
    assert list_later_reminders(world) == []

    world.run("mill scale worker=1", "mill scale worker=0", "mill scale wiki-blog=0")
    world.edit("shop/app.mill", 'WEB = "1"', 'WEB = "2"')
    world.release()
    world.run(*["mill restart worker"] * 6)
    assert list_later_reminders(world) == ["stopped:wiki-blog", "stopped:worker"]
    world.edit("shop/app.mill", "replicas = 1\n  bake", "replicas = 0\n  bake")
    world.release()
    world.edit("blog/blog.mill", '"wiki" {', '"wiki" { replicas = 0;')
    world.run("mill deploy ../blog")
    assert list_later_reminders(world) == []
    world.run(*(f"mill scale {name}={n}" for name in ("worker", "wiki-blog") for n in (1, 0)))
    assert list_later_reminders(world) == []
