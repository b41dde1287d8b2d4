"""A hotfix keeps its source's settings, and names whatever else it ships or undoes."""

from __future__ import annotations

import io
import shutil

import pytest

from tests.side_effects.outside import run_git
from tests.side_effects.world import FILES, REPOSITORY, World, in_history

pytestmark = pytest.mark.slow

SITE_REBUILT = "site:container.{alloc,digest,image} site:services.{digest,image}"


def fix_site(world: World, text: str = "fixed page") -> None:
    world.write({"shop/site/index.html": text})


def change_shop(world: World) -> None:
    fix_site(world)
    world.edit("shop/app.mill", 'WEB = "1"', 'WEB = "2"')


def test_deploy_of_the_live_commit_changes_nothing(world: World) -> None:
    (world.checkout / "shop/secrets.dev.yaml").unlink()  # only the default value selects it
    with world.expect():
        for arguments in ("", "db.mill", "app.mill", "--prune", "--var mode=live"):
            output = world.run(f"mill deploy {arguments}")
            assert "no changes" in output
            assert "checkout" not in output
        world.git("checkout", "-qf", world.waiting)
        world.run("mill deploy --environment staging")


def test_hotfix_of_one_file_gets_the_variables_that_it_declares(world: World) -> None:
    world.run("mill git set staging --var cache=medium")
    world.git("checkout", "-q", world.waiting)
    with world.expect():
        world.run("mill deploy app.mill --environment staging")
        assert "no file declares it" in world.run("mill deploy db.mill --var mode=a", may_fail=True)
    with world.expect("db:container.{alloc,env}", in_history("db")):
        world.run("mill deploy --yes db.mill --var cache=huge")
    assert "huge" in str(world.observe()["db:container.env"])


def test_hotfix_does_not_restore_a_variable_that_was_rolled_back(world: World) -> None:
    world.run("mill git set prod --var cache=broken", "mill git rollback prod")
    fix_site(world)
    with world.expect(SITE_REBUILT, in_history("site")):
        assert "--var cache=" in world.run("mill deploy")
        fix_site(world, "second fix")
        world.run("mill deploy --yes")


def test_hotfix_of_a_project_gets_its_variables_and_its_commit(world: World) -> None:
    manifest = """project = "docs"
    variables { tag = "" }
    service "web" { image = "registry.test/docs:${var.tag}"; env { A = "${git.commit}" }; QUICK }
    """
    world.write({"docs/app.mill": manifest})
    world.push("Add the docs")
    world.run(f"mill git add docs {REPOSITORY} --path docs --var tag=1", "mill git wait docs")
    with world.expect():
        world.run("mill deploy ../docs")


def test_hotfix_of_two_sources_is_refused_if_their_variables_differ(world: World) -> None:
    service = 'service "docs" { image = "registry.test/docs:${var.cache}"; QUICK }'
    world.write({"docs/app.mill": service, "docs/vars.mill": 'variables { cache = "small" }'})
    world.push("Add the docs")
    world.run(f"mill git add docs {REPOSITORY} --path docs", "mill git wait docs")
    with world.expect():
        output = world.run("mill deploy db.mill ../docs/app.mill", may_fail=True)
        assert "--var cache=VALUE" in output
        world.run("mill plan db.mill ../docs/app.mill --var cache=large")


def test_hotfix_decrypts_nothing_and_has_only_its_callers_rights(world: World) -> None:
    world.run("mill git set prod --privileged")
    ada = world.create_user("ada")
    world.write({"shop/secrets.prod.yaml": FILES["shop/secrets.dev.yaml"]})
    with world.expect():
        assert "only a git source deploys it" in world.run("mill deploy", user=ada)
        world.edit("shop/db.mill", 'service "db" {', 'service "db" {\n privileged = true')
        assert "admin" in world.run("mill deploy", user=ada, may_fail=True)


def test_commit_of_a_hotfix_changes_only_its_mark(world: World) -> None:
    change_shop(world)
    assert "checkout" not in world.run("mill deploy")
    world.registry.move_tags()
    with world.expect("{web,site,migrate}:*s.diverged", in_history("web,site,migrate")):
        world.release()


@pytest.mark.parametrize(
    ("way", "undo"),
    [
        ("commit", "mill git rollback prod"),
        ("hotfix", "mill git rollback prod"),
        ("hotfix", "mill git sync prod --discard-hotfix"),
    ],
)
def test_undone_change_leaves_the_containers_as_before(world: World, way: str, undo: str) -> None:
    change_shop(world)
    with world.expect("{web,site}:container.alloc migrate:runs.*", in_history("web,site,migrate")):
        world.deploy(way)
        world.registry.move_tags()
        world.run(undo)


def test_hotfix_names_the_commits_that_it_adds_and_their_migration(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.git("checkout", "-q", world.waiting)
    fix_site(world)
    with world.expect(), monkeypatch.context() as patch:
        outputs = [world.run("mill plan")]
        patch.setattr(io, "TextIOWrapper", Terminal)
        patch.setattr("sys.stdin", Terminal(io.BytesIO(b"n\n")))
        outputs.append(world.run("mill deploy", may_fail=True))
    outputs += [world.run("mill deploy --yes --detach"), world.run("mill deploy-show")]
    for output in outputs:
        assert f'adds 1 commit that source prod does not run: {world.waiting[:7]} "Add' in output
        assert "runs the task migrate" in output
        assert "lacks" not in output


class Terminal(io.TextIOWrapper):
    def isatty(self) -> bool:
        return True


def test_hotfix_names_the_commits_that_it_lacks(world: World) -> None:
    first, root = world.live, world.cluster.directory
    run_git(root, "clone", "-qb", "idea", "--single-branch", "--no-local", "app.git", "stale")
    fix_site(world)
    world.release("Fix the site")
    world.git("checkout", "-q", first)
    output = world.run("mill plan")
    assert f'lacks 2 commits that source prod runs: {world.live[:7]} "Fix the site", ' in output
    assert world.waiting[:7] in output

    output = world.run(f"mill plan {root}/stale/shop")
    assert f'lacks at least 1 commit that source prod runs: {world.live[:7]} "Fix' in output
    assert "git fetch" in output


def test_hotfix_without_the_history_says_that_its_base_is_unknown(world: World) -> None:
    root = world.cluster.directory
    run_git(root, "clone", "-qb", "main", "--depth=1", f"file://{root}/app.git", "shallow")
    shallow = world.run(f"mill plan {root}/shallow/shop")
    shutil.rmtree(root / "shallow/.git")
    for output in (shallow, world.run(f"mill plan {root}/shallow/shop")):
        assert "cannot tell" in output
        assert world.live[:7] in output
        assert world.waiting[:7] in output


def test_hotfix_names_the_changes_of_others_that_it_replaces(world: World) -> None:
    fix_site(world)
    world.run("mill deploy", "mill scale worker=3", user=world.create_user("ada"))
    fix_site(world, "first page")
    world.edit("shop/db.mill", 'DB = "1"', 'DB = "2"')
    assert "replaces" not in world.run("mill plan db.mill")
    for output in (world.run("mill plan"), world.run("mill deploy --yes")):
        assert "replaces the hotfix of site by ada (d-" in output
        assert "replaces the scaling of worker by ada" in output
