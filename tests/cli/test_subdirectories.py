"""`mill validate` reads the subdirectories that a source would, and `mill deploy` names them."""

from __future__ import annotations

import json

import pytest

from tests.api.cluster import ApiTestCluster
from tests.cli.conftest import CliRunner
from tests.git.git_fixtures import git

WEB = 'service "web" { image = "web:1" }\n'
BLOG = 'service "blog" { image = "blog:${var.tag}" }\n'
TAG = 'variables { tag = "1" }\n'
BROKEN = 'servce "blog" { }\n'


def write_tree(cli: CliRunner, files: dict[str, str]) -> None:
    for name, text in files.items():
        (cli.work_dir / name).parent.mkdir(parents=True, exist_ok=True)
        cli.write(name, text)


@pytest.mark.parametrize(
    "text",
    [
        BROKEN,
        BLOG.replace(" }", ""),
        BLOG.replace(" }", "; helth { } }"),
        'service "blog" { port = 80 }',
    ],
    ids=["unknown block", "syntax", "unknown nested block", "no image"],
)
def test_error_in_a_subdirectory_fails_unless_only_a_file_is_named(
    offline: CliRunner, text: str
) -> None:
    write_tree(offline, {"mill.mill": TAG + WEB, "a/.b/blog.mill": text, "prod/web.mill": WEB})
    for arguments in ((), (".",), ("a",), (str(offline.work_dir),)):
        result = offline("validate", *arguments, "--json")
        assert result.code == 2
        assert all(row["file"].endswith("blog.mill") for row in json.loads(result.out)["errors"])
    assert offline("validate", "mill.mill").code == 0


def test_error_beside_the_default_file_fails_unless_only_that_is_named(offline: CliRunner) -> None:
    write_tree(offline, {"mill.mill": TAG + WEB, "blog.mill": BLOG})
    assert offline("validate").out == "  valid: 2 services in 2 files\n"
    write_tree(offline, {"blog.mill": BROKEN})
    result = offline("validate")
    assert (result.code, "blog.mill" in result.err) == (2, True)
    assert offline("validate", "mill.mill").code == 0


def test_directories_of_one_source_may_refer_to_each_other(offline: CliRunner) -> None:
    web = WEB.replace(" }", '; depends_on = ["blog"] }')
    write_tree(offline, {"app.mill": TAG + web, "blog/blog.mill": BLOG})
    result = offline("validate", "--var", "tag=2")
    assert (result.out, result.err) == ("  valid: 2 services in 2 files\n", "")


@pytest.mark.parametrize("top", [{}, {"cluster.mill": "cluster { }"}, {"app.mill": WEB}])
def test_one_directory_for_each_source_is_valid_and_conflicts_only_warn(
    offline: CliRunner, top: dict[str, str]
) -> None:
    write_tree(offline, top | {"prod/app.mill": TAG + WEB, "prod/blog/blog.mill": BLOG})
    write_tree(offline, {"staging/app.mill": TAG.replace("1", "") + WEB + BLOG})
    for arguments in ((), ("--var", "tag=2")):
        result = offline("validate", *arguments)
        assert result.code == 0, result.err
        assert "warning: if one source reads all directories: staging/app.mill:2" in result.err
    assert offline("validate", "prod").err == ""
    write_tree(offline, {"prod/copy.mill": WEB})
    assert offline("validate").code == 2


def test_links_only_warn_and_are_not_followed(offline: CliRunner) -> None:
    built = {"app/app.mill": 'service "web" { build { } }', "app/Dockerfile": "FROM scratch"}
    write_tree(offline, built | {"app/sub/README": "", "other/blog.mill": BROKEN})
    links = {
        "blog": "../other",
        "sub/a.mill": "../../other/blog.mill",
        ".dockerignore": "sub/README",
    }
    for name, target in (links | {"docs": "missing", "loop": "."}).items():
        (offline.work_dir / "app" / name).symlink_to(target)
    result = offline("validate", "app")
    assert result.code == 0, result.err
    assert all(f"warning: app/{name} is a symlink" in result.err for name in links)
    assert "docs" not in result.err


def test_files_that_no_commit_has_are_skipped(offline: CliRunner) -> None:
    git(offline.work_dir, "init", "-q")
    write_tree(offline, {"app.mill": WEB, ".gitignore": "out/\n", "module/.git": "gitdir: x"})
    write_tree(offline, dict.fromkeys(("out/a.mill", "module/a.mill", ".git/a.mill"), BROKEN))
    write_tree(offline, {"jvm/package.mill": "package build.jvm\n"})
    assert offline("validate").out == "  valid: 1 service in 1 file\n"
    git(offline.work_dir, "add", "-f", "out/a.mill")
    assert offline("validate").code == 2


async def test_deploy_names_the_manifests_that_it_leaves_out(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    write_tree(mill, {"app.mill": "service web", "blog/blog.mill": BROKEN})
    write_tree(mill, {"admin/cluster.mill": "cluster { }"})
    assert (await mill.run_async("plan", "app.mill")).err == ""
    for command in (("plan",), ("deploy", ".", "--detach")):
        result = await mill.run_async(*command)
        assert result.code == 0, result.err
        assert "leaves out blog/blog.mill, which" in result.err
    assert list(cluster.nodes[0].deploys.requests[-1].files) == ["app.mill"]
