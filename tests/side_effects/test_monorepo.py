"""In a monorepo, a deploy builds and replaces only the workloads whose builds read its changes."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from reconciler.cli.hotfix_checkout import list_build_contexts
from reconciler.executor.builds.builder import BuildProgress
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.apply_deploys import RETAINED_REVISIONS
from reconciler.git.local_build_context import LocalBuildContext
from reconciler.git.reader.reader_messages import ListBuildContext, RepositoryUnreachable
from tests.releases.runtime import make_built_digest
from tests.side_effects import outside
from tests.side_effects.monorepo import API_BUILD, BASE, STAGING, Monorepo

pytestmark = pytest.mark.slow

MAX_RETRY_DELAY_S = 400.0
"""The longest backoff of a commit, plus one poll interval."""


def test_commit_builds_only_its_readers_under_a_new_leader(repo: Monorepo) -> None:
    repo.cluster.loop.run(repo.cluster.kill_leader(0))
    repo.settle()
    with repo.expect_work("web", "web"):
        repo.commit(web="v2")
    with repo.expect_work("api web", "api migrate web"):
        repo.commit(shared="v2")


@pytest.mark.parametrize(
    ("file", "old", "new"),
    [
        ("web.mill", "build {", 'build { target = "last";'),
        ("web.mill", "build {", 'build { args { A = "1" };'),
        ("web.mill", "build {", 'build { secrets = ["npm"];'),
        ("web.mill", "port", 'pull = "always"; port'),
        ("web/Dockerfile.dockerignore", "!shared", "!docs"),
    ],
)
def test_changed_build_setting_builds(repo: Monorepo, file: str, old: str, new: str) -> None:
    repo.edit(f"shop/{file}", old, new)
    with repo.expect_work("web", "web"):
        repo.commit(docs="v2")


def test_merge_of_a_previewed_branch_keeps_a_rollback(repo: Monorepo) -> None:
    repo.commit(api="bad")
    repo.run("mill rollback api --yes")
    repo.change(docs="v2")
    repo.git("commit", "-qam", "Fix a typo")
    repo.git("push", "-q", "origin", "HEAD:refs/heads/idea")
    with repo.expect_work("", "api-idea migrate-idea web-idea"):
        repo.run("mill git previews prod --host '*.preview.example.com' --secrets npm")
    repo.run("mill git sync prod-idea --no-cache")
    with repo.expect_work():
        repo.commit()
    assert "not rebuilt" not in repo.run("mill deploy-show")
    with repo.expect_work("web", "web"):
        repo.commit(web="v2")
    with repo.expect_work("api", "api migrate"):
        repo.commit(api="fixed")


def test_image_is_kept_after_another_stack_has_taken_its_tag(undeployed: Monorepo) -> None:
    undeployed.add_source("prod")
    undeployed.add_source("staging", STAGING)
    undeployed.run("mill git sync staging --no-cache")
    with undeployed.expect_work():
        undeployed.commit(docs="v2")


def test_hold_outlasts_a_neighbours_commit_and_ends_with_the_revert(repo: Monorepo) -> None:
    repo.commit(api="bad")
    repo.run("mill git rollback prod --yes")
    with repo.expect_work():
        repo.commit(web="v2")
    assert repo.show_source()["status"] == "held"
    with repo.expect_work("web", "web"):
        repo.commit(api="v1")
    assert repo.show_source()["status"] == "synced"


def test_rollback_and_hotfix_are_unaffected_by_many_commits_of_a_neighbour(repo: Monorepo) -> None:
    repo.commit(api="bad")
    for number in range(RETAINED_REVISIONS + 1):
        repo.commit(web=f"before-{number}")
    with repo.expect_work("", "api"):
        repo.run("mill rollback api --yes")
    repo.change(api="fixed")
    repo.run("mill deploy --yes")
    for number in range(RETAINED_REVISIONS + 1):
        with repo.expect_work("web", "web"):
            repo.commit(api="bad", web=f"after-{number}")


def test_watch_rolls_back_despite_a_neighbours_commit_and_its_rollback_stays(
    repo: Monorepo,
) -> None:
    repo.edit("shop/web.mill", "port", 'watch = "5m"; watch_errors = 5; port')
    repo.commit(web="500")
    with repo.expect_work():
        repo.commit(docs="v2")
    repo.cluster.has_traffic = True
    repo.cluster.wait(90.0)
    assert not repo.cluster.failing_for_s["web"]
    with repo.expect_work():
        repo.commit(docs="v3")
    assert "already rolled back" in repo.show_source()["reason"]


def test_neighbours_commit_does_not_deploy_a_failed_version_again(repo: Monorepo) -> None:
    repo.commit(web="sick")
    assert repo.show_source()["status"] == "failing"
    with repo.expect_work():
        repo.commit(docs="v2")
    assert "already rolled back" in repo.show_source()["reason"]


def test_failed_version_is_built_again_after_its_build_secret_changed(repo: Monorepo) -> None:
    repo.commit(api="sick")
    repo.run("mill secret set npm second")
    repo.commit(docs="v2")
    assert repo.builds[-1].no_cache_reason == "the build secret npm has changed"


@pytest.mark.parametrize("manifests", [".", "web.mill"])
def test_hotfix_lists_and_replaces_only_its_app(repo: Monorepo, manifests: str) -> None:
    repo.change(web="fixed", docs="draft")
    listed = f"of web differs from {repo.live[:7]} in: shop/web/code\n"
    assert listed in repo.run(f"mill plan {manifests}")
    with repo.expect_work("web", "web"):
        assert listed in repo.run(f"mill deploy {manifests} --hold")
    assert "api" not in repo.run("mill hotfix list")
    with repo.expect_work("api", "api migrate"):
        repo.commit(web="v1", api="v2")
    with repo.expect_work():
        repo.commit(web="fixed")
    assert repo.show_source()["status"] == "synced"


def test_hotfix_of_a_setting_lists_no_file_of_a_neighbour(repo: Monorepo) -> None:
    repo.change(docs="draft")
    repo.edit("shop/web.mill", "port", 'env { A = "1" }; port')
    with repo.expect_work("", "web"):
        assert f"differs from {repo.live[:7]} in: env.A\n" in repo.run("mill deploy")


def test_hotfix_lists_the_files_that_its_new_dockerfile_reads(repo: Monorepo) -> None:
    repo.change(docs="draft")
    repo.edit("shop/api/Dockerfile", "shared", "docs")
    assert "shop/api/Dockerfile, shop/docs/code" in repo.run("mill deploy --detach")


def test_manual_deploy_without_a_source_builds_only_its_readers(undeployed: Monorepo) -> None:
    undeployed.run("mill deploy")
    undeployed.change(web="v2", docs="v2")
    with undeployed.expect_work("web", "web"):
        undeployed.run("mill deploy")


@pytest.mark.parametrize("way", ["commit", "hotfix"])
def test_new_directory_of_ignored_files_builds(repo: Monorepo, way: str) -> None:
    repo.write({"shop/.dockerignore": "**/*.log"})
    repo.commit()
    repo.write({"shop/api/logs/old.log": ""})
    with repo.expect_work("api", "api migrate"):
        repo.commit() if way == "commit" else repo.run("mill deploy")


def test_new_workload_gets_the_kept_image_of_the_same_build(repo: Monorepo) -> None:
    repo.write({"shop/worker.mill": f'service "worker" {{\n {API_BUILD}\n QUICK\n}}\n'})
    with repo.expect_work("", "worker"):
        repo.commit(docs="v2")


def test_kept_image_warns_of_its_other_inputs_until_it_is_built_again(repo: Monorepo) -> None:
    repo.registry.move_tags()
    repo.run("mill secret set npm second")
    with repo.expect_work():
        repo.commit(docs="v2")
    shown = repo.run("mill deploy-show")
    assert f"web was not rebuilt: the base image {BASE} has changed" in shown
    assert "api, migrate were not rebuilt: the build secret npm has changed" in shown
    repo.commit(api="v2")
    assert repo.builds[-1].no_cache_reason == "the build secret npm has changed"
    with repo.expect_work("api web", "api migrate web"):
        repo.run("mill git sync prod --no-cache")


def test_production_gets_the_images_of_staging_instead_of_keeping_its_own(repo: Monorepo) -> None:
    with repo.expect_work("", "api-staging migrate-staging web-staging"):
        repo.add_source("staging", STAGING)
    repo.run("mill git gate prod --after staging", "mill git sync staging --no-cache")
    with repo.expect_work("", "api migrate web"):
        repo.commit(docs="v2")
    with repo.expect_work("web-staging", "web-staging web"):
        repo.commit(web="v2")


def test_commit_is_promoted_to_production_if_staging_reused_its_previous_image(
    repo: Monorepo,
) -> None:
    repo.add_staging()
    repo.commit(docs="v2")
    assert repo.show_source()["applied"] == repo.live
    assert "does not get the image" not in repo.run("mill git show prod")


def test_manual_deploy_after_a_rollback_changes_nothing_if_it_has_the_restored_files(
    undeployed: Monorepo,
) -> None:
    repo = undeployed
    repo.reports_reads = False
    repo.add_source("prod")
    repo.reports_reads = True
    repo.rebuild()
    repo.commit(docs="v2")
    repo.run("mill rollback web --yes")
    repo.change(docs="v1")
    assert "no changes" in repo.run("mill deploy")


def test_commit_that_builds_the_same_image_as_a_hotfix_is_not_reported_as_missing_files(
    repo: Monorepo,
) -> None:
    repo.add_staging()
    repo.registry.build = lambda _: BuildProgress(digest=make_built_digest("fixed"))
    repo.write({"shop/web/code": "fixed", "shop/web/notes": "not in the image"})
    repo.git("add", "-A")
    assert "shop/web/notes" in repo.run("mill deploy --hold")
    (repo.checkout / "shop/web/notes").unlink()
    repo.commit()
    assert repo.show_source()["applied"] == repo.live
    assert "shop/web/notes" not in repo.run("mill git show prod")


def test_image_without_a_record_is_kept_only_while_its_context_is(undeployed: Monorepo) -> None:
    undeployed.reports_reads = False
    undeployed.add_source("prod")
    with undeployed.expect_work():
        undeployed.commit()
    with undeployed.expect_work("api web", "api migrate web"):
        undeployed.commit(docs="v2")


@contextlib.contextmanager
def fail_listings() -> Iterator[None]:
    """Make the forge fail whenever the files of a build context are listed."""
    run_query = outside.run_query

    def respond(query: object, *arguments: object) -> object:
        if isinstance(query, ListBuildContext):
            return RepositoryUnreachable("the forge is down")
        return run_query(query, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(outside, "run_query", respond)
        yield


def test_commit_whose_files_cannot_be_listed_is_built(repo: Monorepo) -> None:
    with fail_listings(), repo.expect_work("api web", "api migrate web"):
        repo.commit(web="v2")


@pytest.mark.parametrize("has_staging", [False, True])
@pytest.mark.parametrize("command", ["rollback web --yes", "deploy web.mill", "scale web=3"])
def test_commit_whose_files_cannot_be_listed_undoes_no_manual_change(
    repo: Monorepo, command: str, has_staging: bool
) -> None:
    repo.run("mill git set prod --poll 1m")
    if has_staging:
        repo.add_staging()
    repo.commit(web="bad")
    repo.change(web="fixed")
    repo.run(f"mill {command}")

    def list_code() -> list[str]:
        return [image.partition("-")[2] for image in repo.list_images("web")]

    expected = list_code()
    with fail_listings():
        repo.commit(web="bad", docs="v2")
        assert list_code() == expected
        assert "of web: the forge is down" in repo.show_source()["reason"]
    repo.cluster.wait(MAX_RETRY_DELAY_S)
    assert repo.show_source()["applied"] == repo.live
    assert list_code() == expected


def test_commit_of_a_hotfixed_setting_deploys_even_if_its_files_cannot_be_listed(
    repo: Monorepo,
) -> None:
    repo.edit("shop/web.mill", "port", 'env { A = "1" }; port')
    repo.run("mill deploy --hold")
    with fail_listings():
        repo.commit(web="v2")
    assert repo.show_source()["applied"] == repo.live, repo.show_source()["reason"]


def test_rebuild_of_a_commit_equal_to_a_hotfix_deploys_even_if_its_files_cannot_be_listed(
    repo: Monorepo,
) -> None:
    repo.edit("shop/web.mill", "port", 'env { A = "1" }; port')
    repo.change(web="fixed")
    repo.run("mill deploy --hold")
    commit = repo.push("Fix web")
    with fail_listings():
        repo.rebuild()
    assert repo.show_source()["applied"] == commit, repo.show_source()["reason"]


def test_revert_ends_a_hold_once_its_files_can_be_listed(repo: Monorepo) -> None:
    repo.run("mill git set prod --poll 1m")
    images = repo.list_images("web")
    repo.commit(web="bad")
    repo.run("mill git rollback prod --yes")
    with fail_listings():
        repo.commit(web="v1", docs="v2")
    repo.cluster.wait(MAX_RETRY_DELAY_S)
    assert repo.show_source()["status"] == "synced"
    assert repo.list_images("web") == images


@pytest.mark.parametrize(
    ("rollback", "command"),
    [
        ("rollback web", "deploy web.mill"),
        ("rollback web", "git sync prod --discard-hotfix"),
        ("git rollback prod", "deploy web.mill"),
        ("git rollback prod", "git release prod"),
    ],
)
def test_fix_can_replace_a_rollback_while_files_cannot_be_listed(
    repo: Monorepo, rollback: str, command: str
) -> None:
    repo.commit(web="bad")
    repo.run(f"mill {rollback} --yes")
    with fail_listings():
        repo.commit(web="fixed")
        with contextlib.chdir(repo.checkout / "shop"):
            result = repo.admin.run(f"mill {command}", lambda: "y\n")
        assert result.code == 0, result.text
        repo.settle()
        assert repo.list_images("web")[0].endswith("-fixed")


@pytest.mark.parametrize("doubt", ["", "lost image", "older client"])
def test_image_is_built_in_any_doubt(repo: Monorepo, doubt: str) -> None:
    node = repo.cluster.processes[repo.cluster.log.leader].node
    state = node.ledger.state
    repo.change(docs="v2")
    directory = repo.checkout / "shop"
    context = LocalBuildContext(directory, ["api/Dockerfile"])
    files = {"api.mill": (directory / "api.mill").read_bytes(), "./": context.content_hash.encode()}
    listings = list_build_contexts({str(directory): context}, files)
    if doubt == "lost image":
        images = {digest: replace(image, nodes=()) for digest, image in state.images.items()}
        state = replace(state, images=images)
    elif doubt == "older client":
        listings = {context.content_hash: listings[context.content_hash]}
    request = DeployRequest(files=files, listings=listings)
    admitted = repo.cluster.loop.run(
        node.leadership.deploys.admission.admit_dry_run(state, request)
    )
    assert bool(admitted.unbuilt_specs) == bool(doubt)


def test_build_with_too_long_an_ignore_file_has_no_record(repo: Monorepo) -> None:
    repo.edit("shop/web/Dockerfile.dockerignore", "!web", "#" * 16_000 + "\n!web")
    repo.commit()
    with repo.expect_work("web", "web"):
        repo.commit(docs="v2")


def test_failed_build_names_its_service_once(repo: Monorepo) -> None:
    repo.commit(web="typo")
    assert "web cannot be built: RUN make" in repo.show_source()["reason"]
    assert "web cannot be built: RUN make" in repo.run("mill status", may_fail=True)
    assert "web: failed: cannot be built: RUN make" in repo.run("mill deploy --yes", may_fail=True)
