"""Each warning that the manual promises appears in a plain `mill deploy`, as a script runs it."""

from __future__ import annotations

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
