"""A rebuild that a user has requested either runs, or mill reports that it did not."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.container_runtime_interface import ContainerStartError
from reconciler.executor.builds.builder import BuildProgress
from reconciler.executor.leader.control_loops import trim_history_command
from reconciler.executor.rpc.messages import StartRequest
from reconciler.fsm.state_records import Deploy, PendingSync
from reconciler.git.sources.sync_decisions import list_obstacles_after_deploy
from reconciler.git.sources.sync_memory import SyncMemory, choose_commit_to_skip
from reconciler.plan.releases.failed_rebuilds import find_failed_rebuild, is_failed_rebuild
from tests.releases.forge import FORGE_URL
from tests.side_effects.monorepo import Monorepo
from tests.side_effects.world import REPOSITORY

pytestmark = pytest.mark.slow

REPEAT = "mill git sync prod --no-cache"
GATED = "nothing is rebuilt until the gates open"
ALL = ("api web", "api migrate web")


def subscribe(repo: Monorepo) -> list[str]:
    """Add an alarm receiver, and return the list that collects its messages."""
    repo.write({"alarm.mill": 'alarm "team" { slack = "chat"; only = ["source"] }'})
    repo.run(f"mill secret set chat {FORGE_URL}/chat", "mill deploy ../alarm.mill")
    return repo.cluster.forge.notifications


def fail_starts(repo: Monorepo, service: str, delay_s: float = 0) -> None:
    async def start(operation: str, request: StartRequest | None, *_: object) -> None:
        if operation == "start" and request and request.service == service:
            await asyncio.sleep(delay_s)
            raise ContainerStartError("it cannot start", node_fault=False)

    for runtime in repo.cluster.runtimes.values():
        runtime.simulate_operation = start


def fail_rebuild(repo: Monorepo, step: str = "build") -> str:
    """Request a rebuild that fails, end the fault, and return the id of the deploy."""
    build = repo.registry.build
    if step == "build":
        repo.registry.build = lambda _: BuildProgress(error="RUN apt-get: exit status 100")
    else:
        fail_starts(repo, "web")
    repo.rebuild()
    repo.registry.build = build
    fail_starts(repo, "")
    return find_last_deploy(repo)


def find_last_deploy(repo: Monorepo) -> str:
    return repo.reader.get_json("/v1/deploys")["deploys"][0]["id"]


def cancel_deploy_of(repo: Monorepo, command: str) -> str:
    """Cancel the deploy that a command starts, and return its id."""
    fail_starts(repo, "web", delay_s=30)
    repo.admin.read(command)
    repo.cluster.wait(5)
    cancelled = find_last_deploy(repo)
    repo.run(f"mill cancel {cancelled}")
    fail_starts(repo, "")
    return cancelled


def list_reports(repo: Monorepo) -> list[str]:
    return [
        repo.run("mill git show prod"),
        repo.run(f"mill git wait prod --commit {repo.live}"),
        repo.admin.open_page("/sources/prod").text,
    ]


def wait_at_gate(repo: Monorepo) -> None:
    """Let a commit wait for approval, and request a rebuild."""
    repo.run("mill git gate prod --approval")
    with repo.expect_work():
        repo.commit(docs="waits")
        assert GATED in repo.rebuild()


def approve(repo: Monorepo) -> None:
    repo.run(f"mill git approve prod --commit {repo.live}")


@pytest.mark.parametrize("step", ["build", "start"])
def test_failed_rebuild_is_reported_once_and_is_not_retried(repo: Monorepo, step: str) -> None:
    messages = subscribe(repo)
    repo.run("mill git set prod --poll 10m")
    failed = fail_rebuild(repo, step)
    with repo.expect_work():
        repo.cluster.wait(100)
        repo.cluster.loop.run(repo.cluster.kill_leader(0))
        repo.cluster.wait(240)
    (message,) = messages
    for text in (*list_reports(repo), repo.run("mill alarms", may_fail=True), message):
        assert f"{failed} failed: " in text
        assert REPEAT in text
    assert failed in repo.run("mill git list")
    assert failed in repo.admin.open_page("/sources").text
    assert not repo.state.sources["prod"].quarantined
    with repo.expect_work(*ALL):
        repo.run(REPEAT)
    assert REPEAT not in "".join((*list_reports(repo), repo.run("mill alarms")))


def test_suspended_source_advises_no_repeat_of_its_failed_rebuild(repo: Monorepo) -> None:
    failed = fail_rebuild(repo)
    repo.run("mill git suspend prod")
    assert f"{failed} failed" in repo.run("mill git show prod")
    assert REPEAT not in "".join((*list_reports(repo), repo.run("mill alarms", may_fail=True)))
    repo.run("mill git resume prod")
    assert REPEAT in repo.run("mill git show prod")


def test_failed_rebuild_is_still_shown_after_a_commit_fails_and_both_failures_are_notified(
    repo: Monorepo,
) -> None:
    messages = subscribe(repo)
    failed = fail_rebuild(repo)
    repo.run("mill restart web")
    repo.cluster.wait(60)
    repo.commit(web="typo")
    repo.cluster.wait(60)
    assert [failed in message for message in messages] == [True, False]
    assert f"{failed} failed" in repo.run("mill git show prod")
    assert "exit status 2" in repo.show_source()["reason"]
    repo.commit(web="v2")
    assert REPEAT not in "".join(list_reports(repo))


def test_failed_rebuild_sends_a_notification_even_if_a_commit_follows_immediately(
    repo: Monorepo,
) -> None:
    messages = subscribe(repo)
    failed = fail_rebuild(repo)
    repo.commit(docs="v2")
    repo.cluster.wait(60)
    (message,) = messages
    assert f"{failed} failed" in message


def test_failed_rebuild_of_a_new_commit_marks_the_source_as_failing_and_notifies_once(
    repo: Monorepo,
) -> None:
    messages = subscribe(repo)
    fail_starts(repo, "web")
    repo.commit(web="bad")
    repo.rebuild()
    repo.cluster.wait(60)
    assert repo.show_source()["status"] == "failing"
    (message,) = messages
    assert REPEAT in message
    fail_starts(repo, "")
    repo.commit(web="fixed")
    assert all(REPEAT in text for text in list_reports(repo))
    repo.commit(docs="v2")
    assert REPEAT not in "".join(list_reports(repo))


def test_failed_gated_rebuild_is_still_shown_after_a_retry_that_uses_the_build_cache(
    repo: Monorepo,
) -> None:
    messages = subscribe(repo)
    wait_at_gate(repo)
    build = repo.registry.build
    repo.registry.build = lambda _: BuildProgress(error="RUN apt-get: exit status 100")
    approve(repo)
    failed = find_last_deploy(repo)
    repo.cluster.wait(60)
    repo.registry.build = build
    for command in ("git show prod", f"git wait prod --commit {repo.live}", "alarms"):
        assert REPEAT in repo.run(f"mill {command}", may_fail=True)
    assert REPEAT in repo.admin.open_page("/sources/prod").text
    assert [REPEAT in message for message in messages if "exit status" in message] == [True]
    repo.run("mill git sync prod --retry")
    assert repo.show_source()["status"] == "synced"
    for text in list_reports(repo):
        assert f"{failed} failed: " in text
        assert REPEAT in text
    assert failed not in repo.run("mill alarms")
    with repo.expect_work(*ALL):
        repo.run(REPEAT)
    assert REPEAT not in "".join(list_reports(repo))


def test_repeating_a_failed_rebuild_deploys_the_approved_commit_without_a_new_approval(
    repo: Monorepo,
) -> None:
    wait_at_gate(repo)
    build = repo.registry.build
    repo.registry.build = lambda _: BuildProgress(error="RUN apt-get: exit status 100")
    approve(repo)
    repo.registry.build = build
    with repo.expect_work(*ALL):
        repo.run(REPEAT)
    assert REPEAT not in "".join(list_reports(repo))


def test_failed_commit_gets_no_advice_to_rebuild_if_no_rebuild_was_requested(
    repo: Monorepo,
) -> None:
    messages = subscribe(repo)
    fail_starts(repo, "web")
    repo.commit(web="bad")
    repo.cluster.wait(60)
    alarms = repo.run("mill alarms", may_fail=True)
    assert "source prod is failing" in alarms
    assert REPEAT not in alarms
    fail_starts(repo, "")
    repo.commit(web="fixed")
    assert messages
    assert REPEAT not in "".join((*list_reports(repo), *messages))


def test_failed_rebuild_has_its_own_alarm_only_if_it_has_ended_and_is_not_reported_elsewhere(
    repo: Monorepo,
) -> None:
    deploy_id = fail_rebuild(repo)
    state = repo.state
    failed = state.deploys[deploy_id]
    assert failed.failure is not None

    def is_found(deploy: Deploy, **fields: object) -> bool:
        edited = replace(state, deploys=state.deploys | {deploy.id: deploy})
        return find_failed_rebuild(edited, replace(state.sources["prod"], **fields)) is not None

    def has_own_alarm(deploy: Deploy, **fields: object) -> bool:
        return is_failed_rebuild(state, replace(state.sources["prod"], **fields), deploy)

    outage = replace(failed, failure=replace(failed.failure, has_external_cause=True))
    assert is_found(failed, status="waiting")
    assert is_found(outage)
    assert not is_found(outage, status="waiting")
    assert not has_own_alarm(failed, quarantined=(repo.live,))
    assert not is_found(replace(failed, origin=replace(failed.origin, no_cache=False)))
    assert not is_found(replace(failed, outcome="running"))
    assert not has_own_alarm(replace(failed, failure=replace(failed.failure, has_retry=True)))
    assert not has_own_alarm(replace(failed, failure=replace(failed.failure, is_repeat=True)))


def trim_history(repo: Monorepo) -> None:
    """Delete the deploy records that a busy cluster no longer has after some days."""
    repo.run(*["mill restart api"] * 20)  # a trim keeps the newest deploys
    ledger = repo.cluster.processes[repo.cluster.log.leader].node.ledger
    trim = trim_history_command(repo.state, repo.state.time_ms + 10**10)
    repo.cluster.loop.run(ledger.propose_command(trim))


def test_rebuild_that_a_newer_commit_has_cancelled_is_shown_after_that_commit(
    repo: Monorepo,
) -> None:
    repo.registry.build_s = 30
    repo.admin.read(REPEAT)
    repo.cluster.wait(5)
    superseded = find_last_deploy(repo)
    repo.registry.build_s = 0
    repo.commit(web="v2")
    assert repo.show_source()["applied"] == repo.live
    trim_history(repo)
    for text in list_reports(repo):
        assert f"{superseded} was cancelled: replaced by the newer commit" in text
        assert REPEAT in text
    repo.commit(docs="v2")
    assert REPEAT not in "".join(list_reports(repo))


def test_commit_is_promoted_after_its_rebuild_has_failed(repo: Monorepo) -> None:
    repo.add_staging()
    repo.run("mill git gate prod --approval")
    repo.commit(web="v2")
    fail_starts(repo, "web-staging")
    repo.rebuild("staging")
    assert "the rebuild of" in repo.run("mill git show staging")
    with repo.expect_work("", "web"):
        approve(repo)


def test_lost_image_is_rebuilt_after_a_failed_rebuild(repo: Monorepo) -> None:
    failed = fail_rebuild(repo)
    source = repo.state.sources["prod"]
    restored = replace(repo.state, images={})
    assert choose_commit_to_skip(repo.state, source, SyncMemory(), ()) == repo.live
    assert choose_commit_to_skip(restored, source, SyncMemory(), ()) == ""
    assert list_obstacles_after_deploy(restored, source, failed)


def test_cancelled_rebuild_is_shown_but_raises_no_alarm(repo: Monorepo) -> None:
    messages = subscribe(repo)
    repo.run("mill git set prod --poll 10m")
    cancelled = cancel_deploy_of(repo, REPEAT)
    repo.cluster.wait(100)
    trim_history(repo)
    assert all(f"{cancelled} was cancelled" in text for text in list_reports(repo))
    assert not messages
    assert cancelled not in repo.run("mill alarms")


def test_cancelling_a_rebuild_keeps_the_alarm_for_an_earlier_failed_rebuild(repo: Monorepo) -> None:
    failed = fail_rebuild(repo)
    cancel_deploy_of(repo, REPEAT)
    assert f"{failed} failed" in repo.run("mill alarms", may_fail=True)


def test_rebuild_that_an_outage_delays_is_not_reported_as_failed(repo: Monorepo) -> None:
    messages = subscribe(repo)
    build = repo.registry.build
    repo.registry.build = lambda _: BuildProgress(error="cannot pull the base image", outside=True)
    repo.admin.read(REPEAT)
    repo.cluster.wait(10)
    assert "the rebuild of" not in repo.admin.read("mill git show prod")
    repo.registry.build = build
    with repo.expect_work(*ALL):
        repo.run("mill git sync prod")
    repo.cluster.wait(60)
    assert not messages


def test_rebuild_waiting_at_a_gate_applies_to_the_newest_commit_and_runs_only_once(
    repo: Monorepo,
) -> None:
    wait_at_gate(repo)
    with repo.expect_work():
        repo.commit(docs="v2")
        repo.run("mill git suspend prod")
        repo.cluster.loop.run(repo.cluster.kill_leader(0))
        repo.commit(docs="v3")
        repo.run("mill git resume prod")
    assert f"{GATED}; --no-cache then applies to {repo.live[:7]}" in repo.run("mill git show prod")
    with repo.expect_work(*ALL):
        approve(repo)
    assert GATED not in repo.run("mill git show prod")
    with repo.expect_work():
        repo.commit(docs="v4")
        approve(repo)


@pytest.mark.parametrize(
    "command",
    ["mill git set prod --branch trunk", "mill git set prod --path shop/", "mill cluster apply"],
)
def test_waiting_rebuild_outlasts_a_change_of_settings_that_ends_other_options(
    repo: Monorepo, command: str
) -> None:
    wait_at_gate(repo)
    repo.git("push", "-q", "origin", "main:trunk")
    repo.run("mill git sync prod --allow-empty")
    if command == "mill cluster apply":
        exported = repo.admin.read("mill cluster export")
        repo.write({"cluster.mill": exported.replace('"shop"', '"shop/"')})
        command += " ../cluster.mill --yes"
    repo.run(command)
    assert repo.state.sources["prod"].pending_sync == PendingSync(commit=repo.live, no_cache=True)
    assert GATED in repo.run("mill git show prod")
    with repo.expect_work(*ALL):
        approve(repo)
    repo.run("mill git set prod --path shop")
    assert GATED not in repo.run("mill git show prod")


def test_rebuild_of_an_unreachable_repository_runs_once_its_url_is_corrected(
    repo: Monorepo,
) -> None:
    repo.admin.read(f"mill git set prod --url {FORGE_URL}/team/typo.git")
    repo.admin.read(REPEAT)
    with repo.expect_work(*ALL):
        repo.run(f"mill git set prod --url {REPOSITORY}")


def test_rebuild_of_a_preview_runs_once_the_url_of_its_source_is_corrected(repo: Monorepo) -> None:
    repo.git("push", "-q", "origin", "main:idea")
    repo.run("mill git previews prod --host '*.preview.example.com' --secrets npm")
    repo.admin.read(f"mill git set prod --url {FORGE_URL}/team/typo.git")
    repo.admin.read("mill git sync prod-idea --no-cache")
    count = len(repo.builds)
    repo.run(f"mill git set prod --url {REPOSITORY}")
    assert sorted(build.service for build in repo.builds[count:]) == ["api-idea", "web-idea"]


def test_waiting_rebuild_still_runs_after_a_commit_is_refused(repo: Monorepo) -> None:
    wait_at_gate(repo)
    with repo.expect_work():
        repo.git("mv", "shop", "store")
        repo.push("Move the manifests away")
        repo.admin.read("mill git sync prod")
        repo.settle()
        assert repo.show_source()["status"] == "failing"
        repo.git("mv", "store", "shop")
        repo.commit()
    with repo.expect_work(*ALL):
        approve(repo)


def test_waiting_rebuild_that_moves_to_a_newer_commit_does_not_retry_a_failed_version(
    repo: Monorepo,
) -> None:
    fail_starts(repo, "web")
    repo.commit(web="bad")
    fail_starts(repo, "")
    wait_at_gate(repo)
    repo.commit(docs="v2")
    with repo.expect_work("api web"):
        approve(repo)
        repo.cluster.wait(30)
    assert repo.show_source()["status"] == "failing"
    repo.commit(web="fixed")
    with repo.expect_work(*ALL):
        approve(repo)


def test_failed_rebuild_is_not_repeated_for_the_next_commit(repo: Monorepo) -> None:
    wait_at_gate(repo)
    fail_starts(repo, "web")
    approve(repo)
    with repo.expect_work():
        repo.commit(docs="v2")
        approve(repo)
    assert repo.show_source()["status"] == "synced"


def test_cancelled_rebuild_is_no_longer_shown_as_waiting_at_the_gates(repo: Monorepo) -> None:
    wait_at_gate(repo)
    cancel_deploy_of(repo, f"mill git approve prod --commit {repo.live}")
    assert GATED not in repo.run("mill git show prod")


def test_sync_with_retry_or_now_leaves_no_rebuild_waiting_at_the_gates(repo: Monorepo) -> None:
    repo.run("mill git gate prod --approval")
    repo.commit(docs="v2")
    assert GATED not in repo.run("mill git sync prod --retry", "mill git show prod")
    with repo.expect_work():
        approve(repo)
        repo.run("mill git sync prod")
        repo.commit(docs="v3")
    with repo.expect_work(*ALL):
        assert GATED not in repo.rebuild("prod", "--now")


def test_rebuild_keeps_waiting_if_a_commit_is_held_because_it_would_remove_every_service(
    repo: Monorepo,
) -> None:
    wait_at_gate(repo)
    repo.write({"shop/api.mill": "", "shop/web.mill": ""})
    repo.commit()
    approve(repo)
    assert repo.show_source()["status"] == "held"
    assert GATED in repo.run("mill git show prod")


def test_rebuild_of_a_failed_commit_waits_for_approval_and_then_retries_that_commit(
    repo: Monorepo,
) -> None:
    """Further syncs during the wait do not discard the retry."""
    repo.add_staging()
    fail_starts(repo, "web")
    repo.commit(web="v2")
    failed = repo.live
    fail_starts(repo, "")
    repo.run("mill git suspend staging", "mill git gate prod --approval")
    repo.push("A commit that staging has not run")
    repo.rebuild()
    repo.run(*["mill git sync prod"] * 3)
    assert repo.state.sources["prod"].head == failed
    repo.run(f"mill git approve prod --commit {failed}")
    assert repo.show_source()["applied"] == failed


def test_waiting_rebuild_runs_after_a_revert_commit_ends_the_hold_from_a_rollback(
    repo: Monorepo,
) -> None:
    repo.commit(web="bad")
    wait_at_gate(repo)
    repo.run("mill git rollback prod --yes")
    with repo.expect_work(*ALL):
        repo.commit(web="v1")
        approve(repo)
        repo.run("mill git sync prod")
    assert repo.show_source()["status"] == "synced"


def test_rebuild_that_is_requested_during_a_retry_runs_after_the_retry(repo: Monorepo) -> None:
    repo.change(web="v2")
    repo.push("Change web")
    repo.registry.build_s = 10
    with repo.expect_work("api web web", "api migrate web"):
        repo.admin.read("mill git sync prod --retry")
        repo.cluster.wait(5)
        repo.run(REPEAT)
