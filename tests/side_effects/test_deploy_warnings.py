"""Each warning that the manual promises appears in a plain `mill deploy`, as a script runs it."""

from __future__ import annotations

import pytest

from tests.side_effects.world import World


def list_warnings(world: World, command: str = "mill deploy") -> str:
    return "\n".join(line for line in world.run(command).splitlines() if "warning:" in line)


def test_deploy_names_the_commits_that_its_checkout_adds_or_lacks(world: World) -> None:
    first = world.live
    world.write({"shop/site/index.html": "fixed page"})
    assert "cannot tell" not in list_warnings(world)

    world.git("checkout", "-qf", world.waiting)
    warnings = list_warnings(world)
    assert f"adds 1 commit that source prod does not run: {world.waiting[:7]}" in warnings
    assert "runs the task migrate" in warnings

    world.write({"shop/site/index.html": "fixed page"})
    world.release("Fix the site")
    world.git("checkout", "-q", first)
    assert f"lacks 2 commits that source prod runs: {world.live[:7]}" in list_warnings(world)


def test_deploy_names_the_directory_of_a_stack_that_it_takes_over(world: World) -> None:
    for name in ("photos", "notes"):
        service = f'service "cache" {{ image = "registry.test/{name}:1"; QUICK }}'
        world.write({f"{name}/app.mill": service})
    world.run("mill deploy ../photos")
    assert "another stack, photos/app.mill" in list_warnings(world, "mill deploy ../notes")


def test_hotfix_that_adds_a_service_is_no_other_stack(world: World) -> None:
    manifest = (world.checkout / "shop/db.mill").read_text()
    manifest += 'service "backup" { image = "registry.test/backup:1"; QUICK }'
    world.write({"shop/db.mill": manifest, "other/db.mill": manifest})
    assert "another stack" in world.run("mill plan ../other")
    assert "another stack" not in list_warnings(world, "mill deploy db.mill")


def test_hotfix_names_what_it_bypasses_keeps_and_leaves_behind(world: World) -> None:
    world.run("mill scale worker=3")
    world.edit("shop/db.mill", "db:15", "postgres:16")
    warnings = list_warnings(world)
    for text in ("gates", "replaces the scaling of worker", "app:1` now points", "not rebuilt"):
        assert text in warnings
    world.edit("shop/db.mill", "postgres:16", "postgres:17")
    assert "major version" in list_warnings(world)
    world.edit("shop/db.mill", 'volume "data"', 'volume "fresh"')
    assert "volume data" in list_warnings(world)


def test_deploy_warns_about_settings_that_may_not_work(
    world: World, subtests: pytest.Subtests
) -> None:
    service = 'service "tool" { image = "registry.test/%s:1"; QUICK; %s }\n'
    world.run("mill secret set job ci:ghs_temporary")
    world.write({"tool/app.mill": 'secret "k" { generate = 8 }\n' + service % ("tool", "")})
    world.run("mill deploy ../tool")
    for text, manifest in {
        "not 8 bytes in hex": 'secret "k" { generate = 8; format = "hex" }\n'
        + service % ("tool", ""),
        "seccomp": (service % ("chromium", "")).replace('"tool"', '"browser"'),
        "later pulls may fail": service % ("tool", 'registry_auth = "job"'),
        "`watch` has no effect": service % ("next", 'watch = "1m"; singleton = true'),
    }.items():
        with subtests.test(text):
            world.write({"tool/app.mill": manifest})
            assert text in list_warnings(world, "mill deploy ../tool")

    world.edit("shop/app.mill", 'WEB = "1"', 'WEB = "https://pay.shop.example.com"')
    assert "pay.shop.example.com" in list_warnings(world, "mill deploy --environment staging")


def test_rollback_of_a_hotfix_advises_no_revert(world: World) -> None:
    for value in "23":
        world.edit("shop/app.mill", f'WORKER = "{int(value) - 1}"', f'WORKER = "{value}"')
        world.run("mill deploy")
    output = world.run("mill rollback worker")
    world.cluster.wait(60)
    output += world.run("mill alarms", "mill rollback worker --hold")
    output += "".join(world.cluster.forge.notifications)
    assert "only a hotfix was undone" in output
    assert "revert the commit" not in output


def test_approved_commit_is_no_longer_said_to_wait(world: World) -> None:
    world.cluster.wait(60)
    world.run("mill git approve prod")
    world.cluster.wait(330)
    resolved = [text for text in world.cluster.forge.notifications if "resolved: " in text]
    assert f"resolved: {world.waiting[:7]} is no longer waiting for approval" in resolved[-1]
