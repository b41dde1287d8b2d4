"""A bake delays only the containers that replace a version which the user still wants."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.ordinary_stack import FILES, Stack, running_stack

pytestmark = pytest.mark.slow

BAKE_S = 100


def with_long_bake(name: str, settings: str = "") -> dict[str, str]:
    return {name: FILES[name].replace("port  = 80", f'port = 80; bake = "{BAKE_S}s"{settings}')}


def count_bakes(stack: Stack, command: str) -> int:
    """Run a command, and return for how many bake periods it has waited on the virtual clock."""
    started_s = stack.cluster.loop.time()
    result = stack.run(command)
    assert result.code == 0, result.text
    return int((stack.cluster.loop.time() - started_s) // BAKE_S)


@pytest.mark.parametrize(
    ("settings", "release_bakes"),
    [("", 1), ('; replicas = 2; strategy = "rolling"; max_parallel = 1', 3)],
)
def test_release_bakes_but_its_rollback_and_added_replicas_do_not(
    tmp_path: Path, settings: str, release_bakes: int
) -> None:
    files = with_long_bake("blog.mill", settings) | {"app.mill": FILES["app.mill"].split("task")[0]}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tests.releases.ordinary_stack.MAX_WAIT_S", 1000)
        with running_stack(tmp_path, files=files) as stack:
            stack.edit("v2", "blog")
            assert count_bakes(stack, "mill deploy blog.mill") == release_bakes
            assert count_bakes(stack, "mill rollback blog") == 0
            assert stack.list_serving("blog") == {frozenset({"v1"})}
            for replicas in (3, 0, 1):
                assert count_bakes(stack, f"mill scale blog={replicas}") == 0


def test_rollback_bakes_if_a_migration_has_run_since_its_version(tmp_path: Path) -> None:
    with running_stack(tmp_path, files=with_long_bake("app.mill")) as stack:
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.is_serving("web", "v2"), "v2 serves")
        stack.settle()
        assert count_bakes(stack, "mill git rollback prod --yes") == 1
