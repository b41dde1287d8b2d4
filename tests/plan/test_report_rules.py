"""Truth tables for what mill reports about previews, approvals, deploys, restores and nodes."""

import pytest
from msgspec.structs import replace

from reconciler.alarms.restore_rules import _describe_rival
from reconciler.api.server.deploy_events import _is_pulling_after
from reconciler.api.server.named_commits import MAX_NAMED_COMMITS, describe_left_out_commits
from reconciler.api.types.release_gates import GatedCommitRow
from reconciler.cli.commands.release_gates import _find_commit_to_review
from reconciler.executor.leader.admission.production_host_warnings import _describe_renamed_hosts
from reconciler.executor.leader.admission.rollbacks import _advise_on_revert
from reconciler.executor.leader.volumes.backup_job_requests import _format_restore_command
from reconciler.fsm import events
from reconciler.fsm import state_records as r
from reconciler.git.forges.commit_status_reporter import _is_cancelled_preview
from reconciler.git.reader.reader_messages import CommitSummary
from reconciler.git.sources.preview_decisions import list_commits_waiting_for_place
from reconciler.language.spec import Manifest, Volume
from reconciler.machine.leave_report import describe_stopping_services
from reconciler.plan.cluster_rebuild import list_volumes_started_empty
from tests.plan.cluster import make_routes
from tests.plan.watched_release import NEXT, WEB, edit_release

PREVIEW = r.Preview(parent_source="app", ref="refs/heads/fix", slug="fix")
CANCELLED = r.DeployFailure(reason="", cancelled=True)


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ({}, True),
        ({"state.preview_sources": {}}, False),
        ({"source.head": NEXT}, False),
        ({"origin.kind": "rollback"}, False),
        ({"deploy.failure": None}, False),
        ({"deploy.failure": replace(CANCELLED, cancelled=False)}, False),
    ],
)
def test_preview_is_cancelled_with_the_deploy_of_its_head(edits, expected):
    state = edit_release(
        {"state.preview_sources": {"prod": PREVIEW}, "deploy.failure": CANCELLED} | edits
    )
    assert _is_cancelled_preview(state, state.sources["prod"]) is expected


def test_branch_waits_for_a_place_although_another_source_previews_it():
    state = edit_release({"state.preview_sources": {"app-fix": PREVIEW}})
    waiting = list_commits_waiting_for_place(
        state,
        state.sources["prod"],
        r.PreviewSettings(host="pr.test"),
        ["fix"],
        {PREVIEW.ref: NEXT},
    )
    assert waiting == [("prod-fix", NEXT)]


@pytest.mark.parametrize(
    ("name", "hosts", "domain", "expected"),
    [
        ("web", ["b.test"], "test", True),
        ("added", ["b.test"], "test", False),
        ("web", ["b.test"], "b.test", False),
        ("web", ["a.test", "b.test"], "test", False),
        ("web", [], "test", False),
    ],
)
def test_environment_warns_if_a_new_host_replaces_its_own(name, hosts, domain, expected):
    spec = replace(WEB, name=name, routes=tuple(make_routes(host)[0] for host in hosts))
    assert (
        any(_describe_renamed_hosts(Manifest(services=(spec,)), edit_release({}), domain))
        is expected
    )


@pytest.mark.parametrize(
    ("hold", "earlier", "expected"),
    [(False, None, False), (True, None, True), (False, r.SourceDeployHold(source="prod"), True)],
)
def test_bad_release_returns_only_after_a_hold(hold, earlier, expected):
    advice = _advise_on_revert(edit_release({"source.hold": earlier}), "prod", hold=hold)
    assert advice.startswith("once the hold ends") is expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, "mill volume restore data"),
        ({"seed_volume": "other"}, "mill volume restore data --from other"),
        ({"preview": "app-fix"}, ""),
        ({"kind": "backup"}, ""),
    ],
)
def test_only_a_users_restore_has_a_command_that_repeats_it(fields, expected):
    job = replace(r.BackupJob(id="j-1", kind="restore"), **fields)
    assert _format_restore_command("data", job) == expected


@pytest.mark.parametrize(
    ("fields", "ending"),
    [
        ({}, "running again"),
        ({"is_replacement": True}, "replace it"),
        ({"is_disk_copy": True}, "disk"),
    ],
)
def test_alarm_says_where_the_other_cluster_comes_from(fields, ending):
    rival = r.RivalCluster(name="shop", is_replacement=False, backup_ms=1)
    assert _describe_rival(replace(rival, **fields)).endswith(ending)


@pytest.mark.parametrize(
    ("recovery", "expected"),
    [(None, True), (r.VolumeRecovery(status="restored", since_ms=1), False)],
)
def test_inherited_volume_started_empty_unless_it_was_restored(recovery, expected):
    state = edit_release(
        {
            "db.spec.volumes": (Volume(name="data", path="/data"),),
            "state.volumes": {"data": r.VolumeRecord(name="data", recovery=recovery)},
            "state.backups": {"data": r.VolumeBackups(previous_lineages=("shop-1",))},
        }
    )
    assert any(list_volumes_started_empty(state)) is expected


def test_leave_names_a_service_that_has_no_live_version():
    state = edit_release({"db.service.live": 0})
    assert list(describe_stopping_services(state, "node-3", is_draining=True)) == [
        "db stops on node-3"
    ]


COMMIT = CommitSummary(sha=NEXT, subject="Fix", author="")


@pytest.mark.parametrize(
    ("commits", "ending"),
    [
        ([COMMIT], 'ccccccc "Fix", which needs its own approval'),
        ([COMMIT] * (MAX_NAMED_COMMITS + 1), " and 1 more"),
        ([replace(COMMIT, is_revert=True)], "reverted by ccccccc"),
    ],
)
def test_approval_names_the_commits_and_reverts_that_it_leaves_out(commits, ending):
    assert describe_left_out_commits(commits).endswith(ending)


WAITING = GatedCommitRow(
    commit=NEXT, subject="", author="", gates=[], approved_by="", forge_unreachable_since=None
)


@pytest.mark.parametrize(
    ("waiting", "prefix", "expected"),
    [(WAITING, "", NEXT), (WAITING, "ccc", NEXT), (WAITING, "abc", "abc"), (None, "abc", "abc")],
)
def test_approval_is_for_the_waiting_commit_unless_another_is_named(waiting, prefix, expected):
    assert _find_commit_to_review(waiting, "prod", prefix) == expected


@pytest.mark.parametrize(
    ("data", "was_pulling", "expected"),
    [
        (events.ImagePullProgressEvent(), False, True),
        (events.ImagePulledEvent(), True, False),
        (events.ImagePulledEvent(image="app:2"), True, True),
        (events.ImagePulledEvent(image="app:2"), False, False),
    ],
)
def test_pull_lasts_until_all_images_are_pulled(data, was_pulling, expected):
    event = events.Event(index=1, at_ms=1, deploy="d-1", data=data)
    assert _is_pulling_after(event, was_pulling) is expected
