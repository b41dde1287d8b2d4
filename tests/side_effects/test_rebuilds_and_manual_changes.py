"""A rebuild, its promotion and its rollback undo no earlier rollback and no scaling."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerStartError
from reconciler.executor.builds.builder import BuildImageRequest, BuildProgress
from reconciler.executor.rpc.messages import StartRequest
from tests.releases.forge import SOPS_FILES
from tests.releases.runtime import FIRST_KEY, OTHER_KEY, WRONG_KEY, make_built_digest
from tests.side_effects.monorepo import API_BUILD, Monorepo
from tests.side_effects.world import APP_IMAGE

pytestmark = pytest.mark.slow

ENV = 'env { API_KEY = "${secret(api.key)}"; DB = "${secret(db)}"; MODE = "a" }'
ROLLBACK = "mill rollback web --yes"
CHANGED_SECRET = "the build secret api.key has changed"
PREDATES = "an image that predates its rebuild"


def fail_starts(repo: Monorepo, service: str) -> None:
    async def start(operation: str, request: StartRequest | None, *_: object) -> None:
        if operation == "start" and request and request.service == service:
            raise ContainerStartError("it cannot start", node_fault=False)

    for runtime in repo.cluster.runtimes.values():
        runtime.simulate_operation = start


def add_secrets(repo: Monorepo, rebuilt: str = "prod") -> None:
    """Give web a secret from the repository, and one that is set by hand."""
    repo.run("mill git key prod", "mill secret set db first")
    if rebuilt == "staging":
        repo.add_staging()
        repo.run("mill git key staging", "mill secret set db-staging first")
    repo.write({"shop/key.mill": 'secret "api.key" { from = "secrets.yaml" }\n'})
    repo.edit("shop/web.mill", "port", f"{ENV}; port")
    commit_key(repo, FIRST_KEY)


def commit_key(repo: Monorepo, key: str) -> None:
    repo.write({"shop/secrets.yaml": SOPS_FILES[key].decode()})
    repo.commit()


def rebuild(repo: Monorepo, source: str) -> None:
    """Rebuild a source, and let its images reach production."""
    old = repo.list_images("api")
    repo.rebuild(source)
    if source == "staging":
        repo.commit(docs=f"n{len(repo.builds)}")
    assert repo.list_images("api") != old, repo.show_source()["reason"]


def read_pins(repo: Monorepo) -> dict[str, int]:
    return {pin.name: pin.version for pin in repo.state.live_revision("web").secrets}


def describe_web(repo: Monorepo) -> object:
    """Return the code, the setting and the secrets of each replica."""
    versions = repo.cluster.list_versions("web")
    return [(item.tag.split("-")[1], item.mode, item.key) for item in versions], read_pins(repo)


def list_drift(repo: Monorepo) -> list[tuple[str, str]]:
    return [(row["name"], row["kind"]) for row in repo.show_source().get("out_of_sync", ())]


def roll_back_code(repo: Monorepo) -> None:
    repo.commit(web="bad")
    repo.run(ROLLBACK)


def roll_back_setting(repo: Monorepo) -> None:
    repo.edit("shop/web.mill", 'MODE = "a"', 'MODE = "b"')
    repo.commit()
    repo.run(ROLLBACK)


def roll_back_replicas(repo: Monorepo) -> None:
    before = repo.state.services["web"].live
    repo.edit("shop/web.mill", "port", "replicas = 3; port")
    repo.commit()
    repo.run(f"{ROLLBACK} --to {before}")


def roll_back_committed_secret(repo: Monorepo) -> None:
    commit_key(repo, OTHER_KEY)
    repo.run(ROLLBACK)


def roll_back_secret_past_rebuild(repo: Monorepo) -> None:
    before = repo.state.services["web"].live
    commit_key(repo, OTHER_KEY)
    rebuild(repo, repo.sources[-1])
    repo.run(f"{ROLLBACK} --to {before}")


def roll_back_manual_secret(repo: Monorepo) -> None:
    repo.run("mill secret set db second", "mill restart web", ROLLBACK)


def scale(repo: Monorepo) -> None:
    repo.run("mill scale web=2")


def scale_and_roll_back_secret(repo: Monorepo) -> None:
    roll_back_committed_secret(repo)
    scale(repo)


@pytest.mark.parametrize("rebuilt", ["prod", "staging"])
@pytest.mark.parametrize(
    "change",
    [
        roll_back_code,
        roll_back_setting,
        roll_back_replicas,
        roll_back_committed_secret,
        roll_back_secret_past_rebuild,
        roll_back_manual_secret,
        scale,
        scale_and_roll_back_secret,
    ],
)
def test_manual_change_is_kept_after_rebuilds_and_after_the_rollback_of_a_rebuild(
    repo: Monorepo, change: Callable[[Monorepo], None], rebuilt: str
) -> None:
    add_secrets(repo, rebuilt)
    change(repo)
    expected = describe_web(repo)
    images = repo.list_images("web")
    rebuild(repo, rebuilt)
    assert describe_web(repo) == expected
    is_skipped = change in (roll_back_code, roll_back_setting)
    assert (repo.list_images("web") == images) is is_skipped
    output = repo.run("mill git rollback prod --yes")
    assert "with its earlier images" in output
    if is_skipped:
        assert "web was rolled back before" not in output
    assert describe_web(repo) == expected
    assert repo.list_images("web") == images
    repo.run("mill git resume prod")
    assert repo.show_source()["applied"] == repo.live, repo.show_source()["reason"]
    assert describe_web(repo) == expected
    if change is scale:
        assert list_drift(repo) == [("web", "scale")]
    rebuild(repo, rebuilt)
    assert describe_web(repo) == expected
    if change is scale:
        assert list_drift(repo) == [("web", "scale")]


@pytest.mark.parametrize("change", [roll_back_committed_secret, roll_back_manual_secret, scale])
def test_manual_change_is_kept_after_the_rollback_of_one_rebuilt_service(
    repo: Monorepo, change: Callable[[Monorepo], None]
) -> None:
    add_secrets(repo)
    change(repo)
    expected = describe_web(repo)
    repo.rebuild()
    for command in (f"{ROLLBACK} --hold", "mill git resume prod", "mill git sync prod --no-cache"):
        repo.run(command)
        assert describe_web(repo) == expected, command


@pytest.mark.parametrize("undo", ["mill git rollback staging", "mill rollback web-staging --hold"])
def test_scaled_staging_source_promotes_commits_again_after_its_rebuild_is_undone(
    repo: Monorepo, undo: str
) -> None:
    repo.add_staging()
    repo.run("mill scale web-staging=2")
    images = repo.list_images("web")
    repo.rebuild("staging")
    repo.run(f"{undo} --yes", "mill git resume staging")
    assert "scaled by root" in repo.run("mill git show staging")
    repo.commit(api="v2")
    assert repo.show_source()["applied"] == repo.live, repo.show_source()["reason"]
    repo.run(f"mill git wait staging --commit {repo.live}")
    assert repo.list_images("web") == images, "the rolled-back image is not promoted"
    repo.rebuild("staging")
    assert "scaled by root" in repo.run("mill git show staging")
    assert len(repo.cluster.list_versions("web-staging")) == 2


def test_rollback_of_a_rebuild_skips_a_service_whose_code_was_rolled_back_since(
    repo: Monorepo,
) -> None:
    repo.commit(web="bad")
    repo.rebuild()
    repo.run(f"{ROLLBACK} --to 1")
    with repo.expect_work("", "api"):
        repo.run("mill git rollback prod --yes", "mill git resume prod")


def test_rollback_undoes_the_last_rebuild_even_after_a_docs_only_commit(repo: Monorepo) -> None:
    """This also works a second time, when the history contains a rebuild that was undone."""
    roll_back_code(repo)
    for docs in ("v2", "v3"):
        repo.rebuild()
        repo.commit(docs=docs)
        with repo.expect_work("", "api"):
            repo.run("mill git rollback prod --yes", "mill git resume prod")


def test_rollback_of_a_commit_skips_a_release_with_rolled_back_code(repo: Monorepo) -> None:
    good = repo.live
    roll_back_code(repo)
    repo.commit(api="v2")
    assert f"rolling prod back to {good[:7]}" in repo.run("mill git rollback prod --yes")


def test_resume_leaves_no_drift_after_one_rollback_undid_a_secret_and_a_rebuild(
    repo: Monorepo,
) -> None:
    add_secrets(repo)
    before = repo.state.services["web"].live
    commit_key(repo, OTHER_KEY)
    repo.rebuild()
    repo.run(f"{ROLLBACK} --hold --to {before}", "mill git resume prod")
    assert not repo.state.services["web"].diverged


def test_rebuild_keeps_the_old_secret_in_two_services_that_were_each_rolled_back(
    repo: Monorepo,
) -> None:
    repo.edit("shop/api.mill", "port", f"{ENV}; port")
    add_secrets(repo)
    roll_back_committed_secret(repo)
    repo.run("mill rollback api --yes")
    repo.rebuild()
    assert {item.key for app in ("api", "web") for item in repo.cluster.list_versions(app)} == {
        FIRST_KEY
    }


def test_rebuild_applies_secret_values_from_deploys_whose_replicas_failed_to_start(
    repo: Monorepo,
) -> None:
    add_secrets(repo)
    repo.run("mill secret set db second", "mill restart web", "mill secret set db third")
    fail_starts(repo, "web")
    repo.run("mill restart web", may_fail=True)
    fail_starts(repo, "")
    repo.run(ROLLBACK)
    fail_starts(repo, "web")
    commit_key(repo, OTHER_KEY)
    fail_starts(repo, "")
    repo.rebuild()
    assert read_pins(repo) == {"api.key": 2, "db": 3}


def test_resume_leaves_no_drift_if_only_a_rebuild_was_undone(repo: Monorepo) -> None:
    repo.rebuild()
    repo.run("mill git rollback prod --yes", "mill git resume prod")
    assert "drift" not in repo.run("mill git show prod")


def test_commit_after_a_rebuild_is_refused_if_it_still_has_a_rolled_back_secret(
    repo: Monorepo,
) -> None:
    add_secrets(repo)
    roll_back_committed_secret(repo)
    repo.rebuild()
    repo.commit(docs="v2")
    assert "secret api.key was already rolled back" in repo.show_source()["reason"]


def test_rebuild_keeps_the_secret_rollback_of_a_service_with_a_prebuilt_image(
    repo: Monorepo,
) -> None:
    repo.edit("shop/web.mill", 'build { dockerfile = "web/Dockerfile" }', f'image = "{APP_IMAGE}"')
    add_secrets(repo)
    roll_back_committed_secret(repo)
    with repo.expect_work("api", "api migrate"):
        repo.rebuild()
    for mode in ("a", "b"):
        repo.edit("shop/web.mill", 'MODE = "a"', f'MODE = "{mode}"')
        repo.commit()
        repo.rebuild()
        assert [(item.mode, item.key) for item in repo.cluster.list_versions("web")] == [
            (mode, FIRST_KEY)
        ]


def test_resume_restores_the_replica_count_that_a_rollback_has_changed(repo: Monorepo) -> None:
    before = repo.state.services["web"].live
    repo.edit("shop/web.mill", "port", "replicas = 3; port")
    repo.commit()
    repo.rebuild()
    repo.run(f"{ROLLBACK} --hold --to {before}")
    assert len(repo.list_images("web")) == 1
    repo.run("mill git resume prod")
    assert len(repo.list_images("web")) == 3


@pytest.mark.parametrize("rebuilt", ["prod", "staging"])
@pytest.mark.parametrize("change", [roll_back_committed_secret, roll_back_manual_secret])
def test_rebuild_after_a_secret_rollback_applies_a_secret_value_never_deployed(
    repo: Monorepo, change: Callable[[Monorepo], None], rebuilt: str
) -> None:
    add_secrets(repo, rebuilt)
    change(repo)
    repo.run("mill secret set db third")
    rebuild(repo, rebuilt)
    assert read_pins(repo) == {"api.key": 1, "db": repo.state.secrets["db"].versions[-1].version}


def test_rebuild_of_a_later_commit_does_not_reapply_a_rolled_back_secret(repo: Monorepo) -> None:
    add_secrets(repo)
    roll_back_committed_secret(repo)
    repo.commit(web="v2")
    repo.rebuild()
    assert describe_web(repo) == ([("v2", "a", FIRST_KEY)], {"api.key": 1, "db": 1})


def test_rebuild_of_a_fix_reapplies_a_secret_that_was_rolled_back_with_the_bad_code(
    repo: Monorepo,
) -> None:
    add_secrets(repo)
    repo.change(web="bad")
    commit_key(repo, OTHER_KEY)
    repo.run(ROLLBACK)
    repo.change(web="fixed")
    repo.push("Fix web")
    repo.rebuild()
    assert describe_web(repo) == ([("fixed", "a", OTHER_KEY)], {"api.key": 2, "db": 1})


def test_manual_rebuild_does_not_reapply_a_rolled_back_secret(undeployed: Monorepo) -> None:
    undeployed.edit("shop/web.mill", "port", 'env { DB = "${secret(db)}" }; port')
    undeployed.run("mill secret set db first", "mill deploy")
    roll_back_manual_secret(undeployed)
    with undeployed.expect_work("api web", "api migrate web"):
        undeployed.run("mill deploy --no-cache")
    assert read_pins(undeployed) == {"db": 1}


def test_rebuild_with_discard_hotfix_undoes_scaling_and_only_rollbacks_of_committed_secrets(
    repo: Monorepo,
) -> None:
    add_secrets(repo)
    roll_back_manual_secret(repo)
    scale_and_roll_back_secret(repo)
    repo.rebuild("prod", "--discard-hotfix")
    assert describe_web(repo) == ([("v1", "a", OTHER_KEY)], {"api.key": 2, "db": 1})


def test_rebuild_does_not_restart_a_service_with_rolled_back_code_and_secret(
    repo: Monorepo,
) -> None:
    add_secrets(repo)
    roll_back_code(repo)
    roll_back_manual_secret(repo)
    with repo.expect_work("api", "api migrate"):
        repo.rebuild()


def test_automatic_rollback_of_a_rebuild_warns_of_the_old_image(repo: Monorepo) -> None:
    repo.edit("shop/web.mill", "port", 'watch = "1m"; watch_errors = 5; port')
    repo.commit()

    def build_failing_image(request: BuildImageRequest) -> BuildProgress:
        return BuildProgress(digest=make_built_digest(f"{request.service}-500"))

    repo.registry.build = build_failing_image
    repo.rebuild()
    repo.cluster.has_traffic = True
    repo.cluster.wait(90.0)
    assert PREDATES in repo.run("mill deploy-show")


def test_warning_that_an_image_predates_its_rebuild_remains_after_a_later_commit(
    repo: Monorepo,
) -> None:
    roll_back_code(repo)
    repo.rebuild()
    repo.run("mill rollback api --yes")
    repo.commit(docs="v2")
    output = repo.run("mill git show prod")
    assert f"api runs {PREDATES}" in output
    assert "web runs" not in output


def test_rollback_of_a_promoted_rebuild_advises_rebuilding_the_staging_source(
    repo: Monorepo,
) -> None:
    repo.add_staging()
    rebuild(repo, "staging")
    bad = repo.list_images("web")
    repo.run("mill git rollback prod --yes")
    assert "mill git sync staging --no-cache" in repo.run("mill git show prod")
    repo.rebuild("staging")
    assert repo.admin.run("mill git release prod", lambda: "y\n").code == 0
    repo.settle()
    assert repo.show_source()["status"] == "synced"
    assert repo.list_images("web") == repo.list_images("web-staging") != bad


def test_new_service_uses_the_rebuilt_image_of_a_service_with_the_same_build_block(
    repo: Monorepo,
) -> None:
    repo.add_staging()
    repo.rebuild()
    repo.write({"shop/jobs.mill": f'service "jobs" {{\n {API_BUILD}\n QUICK\n}}\n'})
    for docs in ("v2", "v3"):
        repo.commit(docs=docs)
        assert repo.list_images("jobs") == repo.list_images("api")


def test_rollback_undoes_the_rebuild_of_a_hotfix(repo: Monorepo) -> None:
    repo.change(web="fixed")
    repo.run("mill deploy")
    images = repo.list_images("web")
    repo.run("mill deploy --no-cache")
    assert repo.list_images("web") != images
    repo.run("mill git rollback prod --yes")
    assert repo.list_images("web") == images


def test_later_commit_rebuilds_a_scaled_service_without_a_build_record(
    undeployed: Monorepo,
) -> None:
    undeployed.reports_reads = False
    undeployed.add_source("prod")
    scale(undeployed)
    undeployed.push("Change no file")
    with undeployed.expect_work("api web", "api migrate web"):
        undeployed.rebuild()
    assert len(undeployed.list_images("web")) == 2


def add_build_secret(repo: Monorepo, app: str = "web") -> None:
    repo.run("mill git key prod")
    repo.write({"shop/key.mill": 'secret "api.key" { from = "secrets.yaml" }\n'})
    if app == "web":
        repo.edit("shop/web.mill", 'Dockerfile"', 'Dockerfile"; secrets = ["api.key"]')
        repo.edit("shop/web.mill", "port", 'env { MODE = "a" }; port')
    else:
        repo.edit("shop/api.mill", '"npm"', '"api.key"')
    commit_key(repo, FIRST_KEY)


def deploy_hotfix(repo: Monorepo) -> None:
    repo.change(web="hotfix")
    repo.run("mill deploy")
    repo.change(web="v1")


@pytest.mark.parametrize("change", [roll_back_code, roll_back_setting, deploy_hotfix])
def test_commit_that_changes_only_a_build_secret_keeps_a_rollback_or_a_hotfix(
    repo: Monorepo, change: Callable[[Monorepo], None]
) -> None:
    add_build_secret(repo)
    change(repo)
    with repo.expect_work():
        commit_key(repo, OTHER_KEY)
    assert repo.show_source()["applied"] == repo.live
    assert f"web was not rebuilt: {CHANGED_SECRET}" in repo.run("mill git show prod")
    with repo.expect_work():
        repo.commit(docs="v2")
    with repo.expect_work("web", "web"):
        repo.commit(web="fixed")
    assert CHANGED_SECRET not in repo.run("mill git show prod")


def test_plan_of_a_changed_build_secret_restarts_no_rolled_back_service(repo: Monorepo) -> None:
    add_build_secret(repo)
    roll_back_code(repo)
    repo.run("mill git gate prod --approval")
    commit_key(repo, OTHER_KEY)
    (secret,) = json.loads(repo.run("mill plan --source prod --json"))["secrets"]
    assert (secret["name"], secret["restarts"]) == ("api.key", [])


def test_rolled_back_service_keeps_its_image_while_a_task_with_its_build_gets_the_new_secret(
    repo: Monorepo,
) -> None:
    add_build_secret(repo, "api")
    repo.commit(api="bad")
    repo.run("mill rollback api --yes")
    with repo.expect_work("migrate", "migrate"):
        commit_key(repo, OTHER_KEY)
    assert f"api was not rebuilt: {CHANGED_SECRET}" in repo.run("mill git show prod")


def test_commit_that_changes_a_build_secret_and_the_code_replaces_a_rollback(
    repo: Monorepo,
) -> None:
    add_build_secret(repo)
    roll_back_code(repo)
    repo.change(web="fixed")
    with repo.expect_work("web", "web"):
        commit_key(repo, OTHER_KEY)


@pytest.mark.parametrize("ignored", ["", "secrets.yaml"])
def test_commit_that_changes_a_build_secret_builds_a_scaled_service_at_its_scale(
    repo: Monorepo, ignored: str
) -> None:
    repo.write({"shop/api/Dockerfile.dockerignore": ignored})
    add_build_secret(repo)
    scale(repo)
    with repo.expect_work("web", "web"):
        commit_key(repo, OTHER_KEY)
    assert len(repo.list_images("web")) == 2
    assert list_drift(repo) == [("web", "scale")]


def test_commit_that_corrects_a_rolled_back_build_secret_builds(repo: Monorepo) -> None:
    add_build_secret(repo)
    commit_key(repo, WRONG_KEY)
    repo.run(ROLLBACK)
    with repo.expect_work("web", "web"):
        commit_key(repo, OTHER_KEY)
    assert list_drift(repo) == []


def test_commit_that_changes_only_a_build_secret_ends_no_hold(repo: Monorepo) -> None:
    add_build_secret(repo)
    repo.commit(web="bad")
    repo.run("mill git rollback prod --yes")
    with repo.expect_work():
        commit_key(repo, OTHER_KEY)
    assert repo.show_source()["status"] == "held"


def test_commit_that_changes_only_a_build_secret_deploys_beside_a_held_hotfix(
    repo: Monorepo,
) -> None:
    add_build_secret(repo)
    repo.change(web="hotfix")
    repo.run("mill deploy --hold")
    repo.change(web="v1")
    with repo.expect_work():
        commit_key(repo, OTHER_KEY)
    assert repo.show_source()["applied"] == repo.live
