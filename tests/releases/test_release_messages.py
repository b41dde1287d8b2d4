"""What plans, releases and settings say about a waiting commit, and what they refuse."""

from __future__ import annotations

import itertools
import json
import re

import httpx
import pytest

from reconciler.cli.helptext import iter_all_commands
from reconciler.cli.main import cli
from reconciler.fsm.commands import RecordSourcePoll
from tests.releases.ordinary_stack import Fault, running_stack
from tests.releases.small_stack import SMALL_STACK, commit_all, deploy_hotfix

pytestmark = pytest.mark.slow

RELEASE = "mill git release prod"


@pytest.fixture
def stack(tmp_path):
    with running_stack(tmp_path, files=SMALL_STACK) as stack:
        yield stack


def read_warnings(stack):
    return "\n".join(stack.reader.read_json("mill plan --source prod")["warnings"])


def test_approval_needs_the_right_commit_and_a_confirmation(stack):
    user = stack.reader
    user.read("mill git gate prod --approval")
    commit = stack.push("v2", "blog")
    assert "  obstacle: " in user.read(f"{RELEASE} --dry-run")
    assert "outcome" not in user.read_json("mill git sync prod --discard-hotfix")  # no hotfix
    assert "hotfix" not in read_warnings(stack)
    assert "older version" not in user.run("mill git release other --dry-run").text
    assert "the next commit of prod is" in user.run(f"{RELEASE} --commit 0000000").text
    assert user.run(f"mill git resume prod --dry-run --commit {commit}").code == 2
    for query, text in (
        (f"release?commit={commit}", "an approval that was not confirmed"),
        (f"release?commit={commit}&approve=true&release=d-0", "no longer runs release d-0"),
        (f"sync?commit={commit[:3]}", "its next commit is"),
    ):
        assert text in user.post(f"/v1/sources/prod/{query}").text
    stack.settle()
    assert not stack.is_serving("blog", "v2")
    result = user.run(f"{RELEASE} --commit {commit} --json")
    assert all("event" in json.loads(line) for line in result.text.splitlines())
    assert stack.is_serving("blog", "v2")


def test_plan_says_whether_a_commit_needs_a_retry_or_ends_the_hold(stack):
    user = stack.reader
    stack.faults["blog", "bug"] = Fault("crash")
    stack.push("bug", "blog")
    stack.settle()
    assert "unless a user retries it" in read_warnings(stack)
    assert "try it again with: mill git release prod" in user.read("mill git show prod")
    assert "outside the commit, try it again with: mill git release prod" in user.read(
        "mill alarms --json"
    )
    assert "the change applies now" in user.read("mill git set prod --poll 3s")
    stack.faults.clear()
    user.read("mill git sync prod --retry")
    stack.settle()
    user.read("mill git rollback prod")
    warnings = read_warnings(stack)
    assert "this commit deploys it again" in warnings
    release = user.read(f"{RELEASE} --dry-run")
    assert "this commit deploys it again" in release
    assert release.count("source prod is held after a rollback") == 1
    assert "a commit that changes what was rolled back is deployed only after" in warnings
    outcome = user.read("mill git set prod --var level=debug")
    assert f"with it, run: {RELEASE}; to set a variable in the running code" in outcome
    user.read("mill git gate prod --approval")
    assert "is held after a rollback" in user.run("mill git sync prod --now").text
    approval = user.read(f"mill git approve prod --commit {stack.show()['head']}")
    assert "the hold ends" not in approval
    user.read("mill git suspend prod")
    assert "prod is suspended; run:" in user.read("mill git set prod --var level=info")
    refusal = user.run(f"{RELEASE} --dry-run").stdout
    assert "prod is suspended; to deploy commits again, run: mill git resume prod" in refusal
    stack.git("revert", "--no-commit", "HEAD")
    stack.push("Revert the bug")
    assert "its deploy ends the hold" in read_warnings(stack)


def test_plan_names_each_manual_change_that_holds_a_commit(stack):
    user = stack.reader
    deploy_hotfix(stack)
    user.read("mill scale blog=2")
    stack.edit("v2", "app")
    stack.git("rm", "-q", "blog.mill")
    commit_all(stack)
    for gate, count in (("", 2), ("--window '* * * * *'", 2), ("--approval", 3)):
        if gate:
            user.read(f"mill git gate prod {gate}")
        warnings = user.read_json("mill plan --source prod")["hotfix_warnings"]
        assert len(warnings) == count, warnings
        assert warnings[0].startswith("this commit is held: blog would be removed")
        assert warnings[1].startswith("this commit is held if it builds another image: ")
    refusal = user.run(f"{RELEASE} --dry-run")
    assert refusal.code == 6
    assert refusal.stdout.count("mill git approve prod") == 1, refusal.stdout
    release = f"/v1/sources/prod/release?approve=true&commit={stack.git('rev-parse', 'HEAD')}"
    assert user.post(release).status_code == 409
    assert ", and not the head: " in user.read("mill git sync prod --discard-hotfix")


def test_resume_of_a_suspension_checks_its_commit(stack):
    stack.reader.read("mill git suspend prod")
    assert stack.run("mill git resume prod --commit 0000000").code == 6
    assert stack.run(f"mill git resume prod --commit {stack.push('v2', 'blog')}").code == 0


@pytest.mark.parametrize(
    ("is_commit", "options", "hint"),
    [
        (True, "", "push a revert or a fix"),
        (True, "--hold --json", ""),
        (False, "", ""),
    ],
)
def test_cancel_advises_only_a_person_and_only_on_a_commit(stack, is_commit, options, hint):
    if is_commit:
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.builds, "v2 builds")
        deploy = stack.show()["reason"]
    else:
        stack.edit("fix", "db")
        deploy = json.loads(stack.run("mill deploy db.mill --detach --json").stdout)["id"]
    result = stack.run(f"mill cancel {deploy} {options}", lambda: "")
    assert result.code == 0
    assert hint in result.text
    assert ("push a revert" in result.text) == bool(hint)


@pytest.mark.parametrize(("responses", "waits"), [(0, False), (1, True)])
def test_wait_outlasts_an_outage_only_after_a_response_and_until_its_timeout(
    stack, responses, waits
):
    send = stack.cluster.network.send
    requests = itertools.count()

    async def send_or_fail(request):
        if request.url.path == "/v1/sources/prod" and next(requests) >= responses:
            problem = dict.fromkeys(("type", "title", "detail", "hint"), "no leader")
            return httpx.Response(503, json={**problem, "status": 503})
        return await send(request)

    stack.cluster.network.send = send_or_fail
    commit = stack.push("v2", "blog")
    started_s = stack.cluster.loop.time()
    assert (
        "no leader" in stack.reader.run(f"mill git wait prod --commit {commit} --timeout 20s").text
    )
    assert (stack.cluster.loop.time() - started_s >= 20) == waits


def test_hold_of_a_cancel_keeps_a_suspension_from_an_older_version(stack):
    cluster = stack.cluster
    stack.settle()
    ledger = cluster.processes[cluster.log.leader].node.ledger
    cluster.loop.run(ledger.propose_command(RecordSourcePoll(name="prod", status="suspended")))
    stack.edit("fix", "blog")
    hotfix = stack.reader.read_json("mill deploy checkout/blog.mill --detach")["id"]
    stack.reader.read(f"mill cancel {hotfix} --hold")
    assert [item["kind"] for item in stack.show()["obstacles"]] == ["suspended", "hold"]


def test_page_does_not_attribute_a_cancel_to_the_hotfix_of_an_earlier_rollback(stack):
    user = stack.reader
    stack.edit("fix", "blog")
    user.read("mill deploy checkout/blog.mill")
    user.read("mill git rollback prod")
    assert "root rolled back hotfix" in user.open_page("/sources/prod").text
    user.read("mill git resume prod")
    commit = stack.push("v2", "app")
    stack.wait_until(lambda: stack.builds, "v2 builds")
    user.read(f"mill cancel {stack.show()['reason']} --hold")
    page = user.open_page("/sources/prod").text
    assert re.search(f"root cancelled the deploy of [a-z, ]+ from {commit[:7]}", page), page


def test_head_names_the_commit_of_the_checkout(stack, tmp_path, monkeypatch):
    stack.reader.read("mill git gate prod --approval")
    stack.push("v2", "blog")
    stack.settle()
    assert "cannot release" in stack.run(f"{RELEASE} --commit HEAD~1").text
    for command in ("plan --source", "git approve", "git wait"):
        assert stack.run(f"mill {command} prod --commit HEAD").code == 0
    assert stack.is_serving("blog", "v2")
    monkeypatch.chdir(tmp_path)
    commands = [
        words
        for words, command in iter_all_commands(cli)
        if any("--commit" in parameter.opts for parameter in command.params)
    ]
    assert len(commands) > 5
    for words in commands:
        assert "HEAD is no commit here" in stack.user.run(f"{words} --commit HEAD").text
