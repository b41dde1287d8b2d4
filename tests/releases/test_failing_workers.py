"""A failing worker neither undoes nor blocks an emergency action, and reverts say what they did."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.forge import FORGE_URL
from tests.releases.ordinary_stack import WATCH_S, Fault, Stack, running_stack, with_watch

pytestmark = pytest.mark.slow

CRASH_LOOP = Fault("crash", 4)
MANIFEST = with_watch()["app.mill"].partition('task "migrate"')[0]
soak = pytest.mark.soak


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path, files={"app.mill": MANIFEST}) as stack:
        yield stack


def release(stack: Stack, change: str, *parts: str) -> str:
    commit = stack.push(change, "app", *parts)
    stack.wait_until(lambda: stack.is_serving("web", change) and stack.cluster.is_idle, change)
    return commit


def add_receiver(stack: Stack) -> None:
    Path("alarm.mill").write_text('alarm "team" { slack = "chat" }')
    stack.reader.read(f"mill secret set chat {FORGE_URL}/chat")
    stack.reader.read("mill deploy alarm.mill")


def wait_for_message(stack: Stack, text: str) -> str:
    def find() -> str:
        return next((item for item in stack.cluster.forge.notifications if text in item), "")

    stack.wait_until(find, f"a message says: {text}")
    return find()


def follow_advice(stack: Stack, text: str) -> str:
    line = re.findall(r"run: (mill [\w &-]+)", text)[0]
    for command in line.split(" && "):
        assert not stack.run(command).code
    return line


def break_worker_in_every_version(stack: Stack) -> None:
    stack.faults["worker", "v1"] = Fault("crash")
    stack.crash("worker")
    stack.cluster.wait(4)


@pytest.mark.parametrize(
    ("command", "was_failing"),
    [
        ("mill git rollback prod", False),
        ("mill deploy --yes --hold", True),
        pytest.param("mill rollback web worker", True, marks=soak),
        pytest.param("mill deploy --yes", False, marks=soak),
    ],
)
def test_crashing_worker_undoes_no_emergency_action(
    stack: Stack, command: str, was_failing: bool
) -> None:
    release(stack, "bug")
    stack.edit("fix", "app")
    if was_failing:
        break_worker_in_every_version(stack)
    stack.faults["worker", "v1"] = CRASH_LOOP
    assert not stack.run(command).code
    wanted = stack.list_serving("web")
    stack.settle()
    assert stack.list_serving("web") == wanted
    alarms = stack.reader.get_json("/v1/alarms")["alarms"]
    assert "service:worker" in {alarm["id"] for alarm in alarms}


def test_hotfix_is_reported_as_gone_if_its_web_service_fails_after_its_worker(stack: Stack) -> None:
    add_receiver(stack)
    stack.faults["worker", "fix"] = CRASH_LOOP
    stack.edit("fix", "app")
    assert not stack.run("mill deploy --yes --hold").code
    hotfix = stack.reader.get_json("/v1/deploys")["deploys"][0]["id"]
    stack.cluster.wait(WATCH_S - 3)
    stack.crash("web", "fix")
    wait_for_message(stack, f"the hotfix {hotfix} is gone, because web-")
    assert not stack.is_serving("web", "fix")


def test_advised_commands_work_around_a_worker_that_fails_in_every_version(stack: Stack) -> None:
    release(stack, "bug", "blog")
    stack.cluster.wait(WATCH_S + 1)
    stack.faults["worker", "v1"] = Fault("crash")
    assert "failing too" not in stack.run("mill restart worker").text
    break_worker_in_every_version(stack)
    assert follow_advice(stack, stack.run("mill restart web worker").text) == "mill restart web"
    text = stack.run("mill git rollback prod").text
    assert "the live version of worker is failing too" in text
    assert follow_advice(stack, text) == "mill rollback blog web --hold"
    assert stack.list_serving("web") == stack.list_serving("blog") == {frozenset({"v1"})}

    stack.edit("fix", "app")
    text = stack.run("mill deploy --yes").text
    follow_advice(stack, text[text.index("failing too") :])
    (setting,) = re.findall(r"set `(.*)`", text)
    (stack.checkout / "app.mill").write_text(MANIFEST.replace('["work"]', f'["work"]; {setting}'))
    assert not stack.run("mill deploy --yes").code
    assert stack.is_serving("web", "fix")


def test_advice_keeps_the_target_of_a_rollback_that_a_singleton_fails(tmp_path: Path) -> None:
    files = {"app.mill": MANIFEST.replace('["work"]', '["work"]; singleton = true')}
    with running_stack(tmp_path, files=files) as stack:
        good = stack.git("rev-parse", "HEAD")
        release(stack, "bug")
        release(stack, "v3", "blog")
        break_worker_in_every_version(stack)
        follow_advice(stack, stack.run(f"mill git rollback prod --to {good}").text)
        assert stack.list_serving("web") == stack.list_serving("blog") == {frozenset({"v1"})}


@pytest.mark.parametrize("is_bad", [True, False])
def test_restored_release_that_crashes_too_is_rolled_back_and_announced(
    stack: Stack, is_bad: bool
) -> None:
    add_receiver(stack)
    unproven = release(stack, "v2")[:7]
    release(stack, "v3")
    stack.crash("web", "v3")
    stack.wait_until(lambda: stack.list_serving("web") == {frozenset({"v1", "v2"})}, "the revert")
    if is_bad:
        stack.faults["web", "v2"] = Fault("crash")
        stack.crash("web")
        assert unproven in wait_for_message(stack, "failed when a rollback restored it")
    stack.settle()
    assert stack.list_serving("web") == {frozenset({"v1"} if is_bad else {"v1", "v2"})}


def test_advice_on_a_failing_worker_on_every_node_gives_a_valid_manifest(tmp_path: Path) -> None:
    manifest = MANIFEST.replace('["work"]', '["work"]; per_node = true')
    with running_stack(tmp_path, files={"app.mill": manifest}) as stack:
        break_worker_in_every_version(stack)
        stack.edit("fix", "app")
        ((new, old),) = re.findall(
            "set `(.*)` there, in place of `(.*)`", stack.run("mill deploy --yes").text
        )
        (stack.checkout / "app.mill").write_text(manifest.replace(old, new))
        assert not stack.run("mill deploy --yes").code
        assert stack.is_serving("web", "fix")
