"""A rollback does not leave a service down whose old image cannot read its migrated data.

In these tests, `v1` of the database crashes once `v2` has run. mill cannot see why.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerStartError
from reconciler.executor.rpc.messages import EncryptedSecret, StartRequest
from reconciler.fsm.secret_encryption import decrypt_secret_value
from tests.releases.forge import FORGE_URL, SOPS_FILES
from tests.releases.ordinary_stack import FILES, PARTS, Fault, Stack, running_stack, with_watch
from tests.releases.runtime import CLUSTER_KEY, FIRST_KEY, OTHER_KEY

pytestmark = pytest.mark.slow

ALARM = 'alarm "chat" { slack = "chat" }\n'
# A deploy that replaces a database has no default watch.
STACK_FILES = with_watch() | {
    "blog.mill": FILES["blog.mill"].replace("port  = 80", 'port  = 80; depends_on = ["db"]'),
}
RETURNED = "the previous version of db did not start, and it runs its new version again"


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path, files=STACK_FILES) as stack:
        yield stack


def set_database_tag(stack: Stack, tag: str) -> None:
    (stack.checkout / "db.mill").write_text(FILES["db.mill"].replace("db:v1", f"db:{tag}"))


def upgrade_database(stack: Stack) -> None:
    """Change the database's tag in the checkout. The old version will not start again."""
    set_database_tag(stack, "v2")
    stack.faults["db", "v1"] = Fault("crash")


def push_beside_broken_blog(stack: Stack) -> str:
    upgrade_database(stack)
    stack.faults["blog", "broken"] = Fault("crash")
    return stack.push("broken", "blog")


def list_returns(stack: Stack) -> list[dict[str, Any]]:
    deploys = stack.reader.get_json("/v1/deploys")["deploys"]
    return [d for d in deploys if d["origin"]["kind"] == "watch" and not d.get("reverts")]


def read_alarms(stack: Stack) -> str:
    return " ".join(stack.run("mill alarms").text.split())


def subscribe(stack: Stack) -> list[str]:
    """Add a receiver, and return the list that its notifications are appended to."""
    stack.reader.read(f"mill secret set chat {FORGE_URL}/chat")
    (stack.checkout.parent / "chat.mill").write_text(ALARM)
    stack.reader.read(f"mill deploy {stack.checkout.parent / 'chat.mill'}")
    return stack.cluster.forge.notifications


def test_service_returns_and_a_commit_that_fixes_the_other_one_deploys(stack: Stack) -> None:
    notifications = subscribe(stack)
    commit = push_beside_broken_blog(stack)
    assert stack.run(f"mill git wait prod --commit {commit}").code != 0
    assert stack.list_serving("db") == {frozenset({"v2"})}
    assert stack.list_serving("blog") == {frozenset({"v1"})}
    assert [deploy["outcome"] for deploy in list_returns(stack)] == ["deployed"]
    assert stack.show()["status"] == "failing"
    returned, failed, *_ = stack.reader.get_json("/v1/deploys")["deploys"]
    for deploy in (returned, failed):
        assert "stayed on" not in stack.user.open_page(f"/deploys/{deploy['id']}").text
    assert "from a commit that was rolled back" in stack.run("mill git show prod").text
    stack.cluster.wait(120)
    (message,) = notifications
    assert RETURNED in message

    (stack.checkout / "blog.mill").write_text(STACK_FILES["blog.mill"])
    fixed = stack.push("fixed", "blog")
    assert stack.run(f"mill git wait prod --commit {fixed}").code == 0
    assert "rolled back" not in stack.run("mill services").text
    assert stack.run(f"mill git wait prod --commit {stack.push('next', 'blog')}").code == 0
    assert stack.run("mill git rollback prod").code == 0
    assert not stack.is_serving("blog", "next")
    assert stack.list_serving("db") == {frozenset({"v2"})}


def test_broken_version_of_the_other_service_still_counts_as_failed(stack: Stack) -> None:
    push_beside_broken_blog(stack)
    stack.settle()
    waited = stack.run(f"mill git wait prod --commit {stack.push('other', 'app')}")
    assert "this version of blog was already rolled back" in waited.text


def test_commit_with_the_old_image_is_refused_and_names_the_ways_out(stack: Stack) -> None:
    push_beside_broken_blog(stack)
    stack.settle()
    stack.git("revert", "--no-commit", "HEAD")
    waited = stack.run(f"mill git wait prod --commit {stack.push('revert')}")
    assert waited.code != 0
    for text in (" ".join(waited.text.split()), read_alarms(stack)):
        assert "db:v2 may have upgraded its data: either keep that image, or" in text
        assert "mill volume restore data" in text
        assert "first check that such a backup exists" in text
    assert stack.list_serving("db") == {frozenset({"v2"})}


def test_alarm_warns_if_a_revert_was_deployed_before_the_return(stack: Stack) -> None:
    upgrade_database(stack)
    stack.faults["web", "late"] = Fault("crash", after_s=12)
    stack.push("late", "app")
    stack.wait_until(lambda: stack.is_serving("web", "late"), "the switch")
    stack.wait_until(lambda: stack.show()["status"] == "failing", "the rollback")
    stack.git("revert", "--no-commit", "HEAD")
    stack.push("revert")
    stack.cluster.wait(60)
    assert stack.show()["status"] == "synced"
    assert stack.list_serving("db") == {frozenset({"v2"})}
    assert "either commit registry.test/db:v2 again, or" in read_alarms(stack)
    waited = stack.run(f"mill git wait prod --commit {stack.push('unrelated', 'blog')}")
    assert "this version of db failed when it returned" in waited.text

    set_database_tag(stack, "v2")
    assert stack.run(f"mill git wait prod --commit {stack.push('keep', 'blog')}").code == 0
    assert "db:v2" not in read_alarms(stack)


def test_manual_deploy_waits_for_the_return(stack: Stack) -> None:
    upgrade_database(stack)
    stack.faults["blog", "broken"] = Fault("crash")
    stack.edit("broken", "blog")
    result = stack.run("mill deploy db.mill blog.mill")
    assert result.code == 1
    assert RETURNED in result.text
    assert "db did not start; " not in result.text, "it advises as if db stayed down"
    assert stack.list_serving("db") == {frozenset({"v2"})}
    assert RETURNED in read_alarms(stack)
    for command in ("mill status", "mill hotfix list", "mill git show prod", "mill services db"):
        assert "internal" not in stack.run(command).text
    stack.git("checkout", ".")
    stack.push("other", "app")
    stack.settle()
    assert stack.is_serving("web", "other")
    assert stack.list_serving("db") == {frozenset({"v2"})}


def test_service_returns_after_another_one_fails_the_watch(stack: Stack) -> None:
    notifications = subscribe(stack)
    upgrade_database(stack)
    stack.faults["web", "late"] = Fault("crash", after_s=12)
    stack.push("late", "app")
    stack.wait_until(lambda: list_returns(stack), "the return begins")
    assert "is running again" not in read_alarms(stack)
    stack.cluster.wait(120)
    assert stack.list_serving("db") == {frozenset({"v2"})}
    assert stack.list_serving("web") == {frozenset({"v1"})}
    assert RETURNED in notifications[-1]
    assert not any("previous version is running" in text for text in notifications)
    (stack.checkout / "app/late").unlink()
    assert stack.run(f"mill git wait prod --commit {stack.push('fixed', 'app')}").code == 0


@pytest.mark.parametrize("delay_s", [0, 3, 6, 9])
def test_new_leader_returns_the_service_once(stack: Stack, delay_s: int) -> None:
    push_beside_broken_blog(stack)
    stack.wait_until(lambda: stack.has_container("blog", "broken"), "the other service starts")
    stack.cluster.wait(2)
    stack.cluster.loop.start_in(None, stack.cluster.kill_leader(delay_s))
    stack.cluster.wait(90)
    assert stack.list_serving("db") == {frozenset({"v2"})}
    assert len(list_returns(stack)) == 1


@pytest.mark.parametrize(("has_migrated", "tag"), [(True, "v2"), (False, "v1")])
def test_app_returns_only_if_its_old_image_fails_beside_a_healthy_database(
    tmp_path: Path, has_migrated: bool, tag: str
) -> None:
    volume = 'volume "posts" { path = "/posts"; size = "1Gi"; backup = false }\n  route'
    blog = STACK_FILES["blog.mill"].replace("route", volume)
    app = FILES["app.mill"].replace('["work"]', '["work"]; depends_on = ["blog"]')
    with running_stack(tmp_path, files={"blog.mill": blog, "app.mill": app}) as stack:
        upgrade_database(stack)
        (stack.checkout / "blog.mill").write_text(blog.replace("blog:v1", "blog:v2"))
        stack.faults["blog", "v1"] = Fault("crash")
        stack.faults["worker", "broken"] = Fault("crash")
        stack.push("broken", "app")
        stack.wait_until(lambda: any(d["outcome"] == "deployed" for d in list_returns(stack)), "db")
        if not has_migrated:
            del stack.faults["blog", "v1"]
        stack.cluster.wait(90)
        assert stack.list_serving("db") == {frozenset({"v2"})}
        assert stack.list_serving("blog") == {frozenset({tag})}


def test_node_fault_returns_nothing_and_the_alarm_names_both_ways_on(stack: Stack) -> None:
    async def fail_blog(operation: str, request: StartRequest | None, *_: object) -> None:
        if operation == "start" and request and request.image.endswith("blog:v1.next"):
            raise ContainerStartError("input/output error", node_fault=True)

    for runtime in stack.cluster.runtimes.values():
        runtime.simulate_operation = fail_blog
    upgrade_database(stack)
    stack.push("next", "blog")
    stack.wait_until(lambda: "db:v2 may have upgraded its data" in read_alarms(stack), "the alarm")
    stack.cluster.wait(100)
    assert list_returns(stack) == []


def read_key(stack: Stack, service: str) -> str:
    (value,) = (
        variable.value[0]
        for runtime in stack.cluster.runtimes.values()
        for request in runtime.list_running()
        for variable in request.env
        if (request.service, variable.key) == (service, "KEY")
    )
    assert isinstance(value, EncryptedSecret)
    return decrypt_secret_value(CLUSTER_KEY, value.name, value)


@pytest.mark.parametrize("culprit", ["blog", "web"])
def test_service_returns_with_its_new_secret(stack: Stack, culprit: str) -> None:
    def add_key(name: str) -> None:
        path = stack.checkout / f"{name}.mill"
        path.write_text(
            path.read_text().replace("  health", '  env { KEY = "${secret(api.key)}" }\n  health')
        )

    stack.run("mill git key prod")
    (stack.checkout / "key.mill").write_text('secret "api.key" { from = "key.yaml" }\n')
    (stack.checkout / "key.yaml").write_bytes(SOPS_FILES[FIRST_KEY])
    add_key("db")
    add_key("blog")
    assert stack.run(f"mill git wait prod --commit {stack.push('key')}").code == 0
    upgrade_database(stack)
    add_key("db")
    (stack.checkout / "key.yaml").write_bytes(SOPS_FILES[OTHER_KEY])
    stack.faults[culprit, "broken"] = Fault("crash", after_s=12 if culprit == "web" else 1)
    stack.push("broken", PARTS[culprit])
    stack.cluster.wait(90)
    assert stack.list_serving("db") == {frozenset({"v2"})}
    assert (read_key(stack, "db"), read_key(stack, "blog")) == (OTHER_KEY, FIRST_KEY)
    stack.faults.pop((culprit, "broken"))
    assert stack.run(f"mill git wait prod --commit {stack.push('fix', PARTS[culprit])}").code == 0
    stack.settle()
    assert (read_key(stack, "db"), read_key(stack, "blog")) == (OTHER_KEY, OTHER_KEY)


@pytest.mark.parametrize("ending", ["deploy fails", "watch fails", "cancel"])
def test_moment_of_health_does_not_count_as_a_start_of_the_old_image(
    stack: Stack, ending: str
) -> None:
    """Redis opens its port before it reads its file, and then exits."""
    upgrade_database(stack)
    stack.faults["db", "v1"] = Fault("crash", after_s=3)
    culprit = "web" if ending == "watch fails" else "blog"
    stack.faults[culprit, "broken"] = Fault("crash", after_s=12 if culprit == "web" else 1)
    stack.push("broken", PARTS[culprit])
    if ending == "cancel":
        stack.wait_until(lambda: stack.has_container("blog", "broken"), "the database is healthy")
        stack.run(f"mill cancel {stack.reader.get_json('/v1/deploys')['deploys'][0]['id']}")
    stack.cluster.wait(120)
    if ending == "cancel":
        assert "db:v2 may have upgraded its data" in read_alarms(stack)
    else:
        assert stack.list_serving("db") == {frozenset({"v2"})}


def test_alarm_never_says_that_the_older_image_has_upgraded_the_data(stack: Stack) -> None:
    push_beside_broken_blog(stack)
    stack.settle()
    stack.faults["db", "v2"] = Fault("crash")
    stack.git("revert", "--no-commit", "HEAD")
    stack.push("revert")
    stack.run("mill git sync prod --retry")
    stack.cluster.wait(120)
    assert "db is down" in read_alarms(stack)
    assert "db:v1 may have upgraded" not in read_alarms(stack)


def test_old_image_that_starts_stays(stack: Stack) -> None:
    commit = push_beside_broken_blog(stack)
    del stack.faults["db", "v1"]
    assert stack.run(f"mill git wait prod --commit {commit}").code != 0
    stack.faults["db", "v1"] = Fault("crash")
    stack.crash("db")
    stack.cluster.wait(60)
    assert list_returns(stack) == []
    assert "upgraded" not in read_alarms(stack)


@pytest.mark.parametrize("cause", ["cancel", "own failure", "failed return"])
def test_service_that_stays_down_has_an_alarm_with_both_ways_on(stack: Stack, cause: str) -> None:
    if cause == "own failure":
        stack.faults["db", "v2"] = Fault("crash")
    push_beside_broken_blog(stack)
    if cause != "own failure":
        stack.wait_until(lambda: stack.has_container("blog", "broken"), "the database is healthy")
        stack.faults["db", "v2"] = Fault("crash")
    if cause == "cancel":
        deploy = stack.reader.get_json("/v1/deploys")["deploys"][0]["id"]
        stack.run(f"mill cancel {deploy}")
        assert "may have upgraded its data" in stack.run(f"mill deploy-show {deploy} -f").text
    stack.cluster.wait(200)
    assert len(list_returns(stack)) == (cause == "failed return")
    alarms = read_alarms(stack)
    assert "db:v2 may have upgraded its data: either deploy registry.test/db:v2 again" in alarms
    assert "mill volume restore data" in alarms
    assert "--retry" not in alarms
    assert "previous version is" not in alarms


def test_manual_rollback_onto_migrated_data_names_both_ways_on(stack: Stack) -> None:
    upgrade_database(stack)
    assert stack.run(f"mill git wait prod --commit {stack.push('v2')}").code == 0
    result = stack.run("mill rollback db")
    assert "db:v2 may have upgraded its data: either keep that image, or" in result.text
    assert stack.list_serving("db") == {frozenset({"v2"})}
    assert list_returns(stack) == []


@pytest.mark.parametrize("has_started", [True, False])
def test_replaced_container_of_the_old_image_counts_only_if_it_ran_on_the_new_data(
    stack: Stack, has_started: bool
) -> None:
    assert stack.run("mill restart db").code == 0
    commit = push_beside_broken_blog(stack)
    if has_started:
        del stack.faults["db", "v1"]
    assert stack.run(f"mill git wait prod --commit {commit}").code != 0
    stack.cluster.wait(120)
    stack.faults["db", "v1"] = Fault("crash")
    node = stack.reader.get_json("/v1/services/db")["allocations"][0]["node"]
    other = "node-2" if node == "node-1" else "node-1"
    stack.run(f"mill volume move data {other}")
    stack.cluster.wait(60)
    assert stack.has_container("db", "v2") != has_started
