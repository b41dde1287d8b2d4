"""A danger needs the same answer on a terminal and in a script."""

from __future__ import annotations

import ast
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import reconciler.cli
from reconciler.api.calls.deploys import DANGERS
from tests.side_effects.outside import Registry, running_cluster
from tests.side_effects.world import REPOSITORY, World

FILES = {
    "shop/app.mill": 'service "web" { build { context = "web" }; QUICK }\n',
    "shop/web/Dockerfile": "FROM registry.test/base:1\nCOPY . /\n",
    "shop/web/cart.py": "bug\n",
    "shop/web/login.py": "unsafe\n",
}
FIX = {"shop/web/cart.py": "fixed\n"}


def declare(*names: str, image: str = "app:1") -> str:
    return "".join(f'service "{n}" {{ image = "registry.test/{image}"; QUICK }}\n' for n in names)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[World]:
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        shop = World(cluster, registry)
        shop.write(FILES)
        shop.push("Add the shop")
        shop.write({"shop/web/login.py": "patched\n"})
        shop.push("Patch the login")
        shop.run(f"mill git add prod {REPOSITORY} --path shop")
        yield shop


def add_untracked_file(shop: World) -> str:
    shop.write({"shop/web/002.sql": "DROP TABLE orders;\n"})
    return ""


def check_out_earlier_commit(shop: World) -> str:
    shop.git("checkout", "-q", "HEAD~")
    shop.write(FIX)
    return ""


def drop_earlier_hotfix(shop: World) -> str:
    shop.write(FIX)
    shop.run("mill deploy")
    shop.write({"shop/web/cart.py": "bug\n", "shop/web/login.py": "better\n"})
    return ""


def forget_files(shop: World) -> str:
    shop.write({"own/a.mill": declare("a"), "own/b.mill": declare("b", "c")})
    shop.run("mill deploy ../own")
    return "../own/a.mill --prune"


def take_over_task(shop: World) -> str:
    task = 'task "report" {{ image = "registry.test/{}"; schedule = "0 3 1 1 *" }}\n'
    shop.write({"one/one.mill": declare("a") + task.format("app:1")})
    shop.write({"two/two.mill": declare("b", image="base:1") + task.format("base:1")})
    shop.run("mill deploy ../one")
    return "../two"


CASES: dict[str, dict[Callable[[World], str], str]] = {
    "hotfix": {
        add_untracked_file: "does not track: shop/web/002.sql",
        check_out_earlier_commit: "lacks 1 commit",
        drop_earlier_hotfix: "lacks its version of: shop/web/cart.py",
    },
    "takeover": {take_over_task: "takes over report"},
    "prune": {forget_files: "removes b, c"},
}


def deploy(shop: World, options: str, answer: str = "") -> tuple[int, str, int]:
    """Return the exit code, the output and the number of deploys that the command has started."""
    before = len(shop.reader.get_json("/v1/deploys")["deploys"])
    with contextlib.chdir(shop.checkout / "shop"):
        result = shop.admin.run(f"mill deploy {options}", (lambda: answer) if answer else None)
    shop.settle()
    return result.code, result.text, len(shop.reader.get_json("/v1/deploys")["deploys"]) - before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prepare", "text"), [case for danger in DANGERS for case in CASES[danger].items()]
)
def test_danger_deploys_nothing_until_it_is_confirmed(
    shop: World, prepare: Callable[[World], str], text: str
) -> None:
    options = prepare(shop)
    for way in ("", "--json", "--quiet", "--detach", "--detach --no-wait"):
        code, output, started = deploy(shop, f"{options} {way}")
        assert (code, started) == (6, 0), (way, output)
        assert text in output
        assert "--yes" in output
    for way in ("", "--quiet"):
        code, output, started = deploy(shop, f"{options} {way}", "n\n")
        assert (code, started) == (6, 0), (way, output)
        assert text in output
    code, output, started = deploy(shop, options, "y\n")
    assert (code, started) == (0, 1), output


@pytest.mark.slow
def test_script_passes_with_yes_or_without_a_danger(shop: World) -> None:
    shop.write(FIX)
    assert [deploy(shop, "--hold")[0] for _ in range(2)] == [0, 0]
    add_untracked_file(shop)
    assert deploy(shop, "--yes")[::2] == (0, 1)
    assert deploy(shop, f"{forget_files(shop)} --allow-empty")[::2] == (0, 1)
    shop.write({"own/a.mill": declare("renamed")})
    assert deploy(shop, "../own/a.mill --prune")[::2] == (0, 1)


QUESTIONS = {
    "a guard, which a script passes only with an option": {
        *("deploy_manifests", "confirm_rollback_with_data", "_revoke_user"),
        *("_confirm_move_to_rebuilt_cluster", "_confirm_recovery", "leave_current_cluster"),
        *("approve_preview", "release_commit", "_confirm_upgrade"),
    },
    "it only confirms what the command names": {
        *("roll_back_services", "rollback_source", "resume_git_source", "approve_commit"),
        *("_confirm_discard", "resolve_hotfix", "_confirm_data_loss", "delete_repository"),
    },
    "it offers something more": {
        "_offer_hold",
        "_offer_agent_start",
        "_open_firewall",
        "_turn_https_on",
    },
}


def test_each_question_of_the_command_line_has_a_decided_kind() -> None:
    prompts = {"confirm", "confirm_plan", "confirm_by_typing_name"}
    asking = {
        function.name
        for file in Path(reconciler.cli.__file__).parent.rglob("*.py")
        for function in ast.parse(file.read_text()).body
        if isinstance(function, ast.FunctionDef) and function.name not in prompts
        for call in ast.walk(function)
        if isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] in prompts
    }
    assert asking == set().union(*QUESTIONS.values())
