"""The command line options for environments."""

from __future__ import annotations

from pathlib import Path

from tests.api.cluster import ApiTestCluster
from tests.cli.conftest import CliRunner

ADD_STAGING = (
    *("git", "add", "shop-staging", "https://git.test/shop.git", "--var", "size=small"),
    *("--environment", "staging", "--environment-host", "staging.example.com"),
)


async def test_git_show_and_list_name_the_environment(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    assert (await mill.run_async(*ADD_STAGING, "--secrets", "smtp.*,registry")).code == 0
    lines = (await mill.run_async("git", "show", "shop-staging")).lines
    assert "  deploys to environment staging, at staging.example.com" in lines
    assert "  secrets    its own, named NAME-staging; of production: registry, smtp.*" in lines
    assert "environment staging" in (await mill.run_async("git", "list")).out


async def test_manual_deploy_uses_the_environment_or_deploys_nothing(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await mill.run_async(*ADD_STAGING)
    deploy = ("deploy", str(mill.write("app.mill", "service web")), "--detach", "--environment")
    for arguments, hint in (
        (("stagign",), "use one of: staging"),
        (("",), "use one of: staging"),
        (("staging", "--prune"), "omit --prune"),
    ):
        assert hint in (await mill.run_async(*deploy, *arguments)).err
    assert (await mill.run_async(*deploy, "staging")).code == 0
    (request,) = cluster.nodes[0].deploys.requests
    # Admission adds the variables, once it knows which of them the files declare.
    assert (request.environment_source, request.variables) == ("shop-staging", {})


def test_empty_environment_name_and_seeding_all_volumes_are_rejected(offline: CliRunner) -> None:
    assert "requires a name" in offline("git", "add", "shop", "--environment", "").err
    assert "a single volume" in offline("volume", "restore", "--all", "--from", "db").err


async def test_git_set_changes_host_and_shared_secrets(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await mill.run_async(*ADD_STAGING)
    options = ("--environment-host", "test.example.com", "--secrets", "npm,smtp")
    assert (await mill.run_async("git", "set", "shop-staging", *options)).code == 0
    source = cluster.nodes[0].state.sources["shop-staging"]
    assert (source.environment, source.environment_host, source.shared_secrets) == (
        "staging",
        "test.example.com",
        ("npm", "smtp"),
    )


async def test_manual_deploy_sends_the_files_that_the_variables_of_the_environment_select(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await mill.run_async(*ADD_STAGING)
    for size in ("small", "medium", "large"):
        mill.write(f"{size}.env", f"# {size}")
    text = 'variables { size = "large" }\nservice "web" { env_file = "${var.size}.env" }'
    deploy = ("deploy", str(mill.write("app.mill", text)), "--detach", "--environment", "staging")
    for options, file in (((), "small.env"), (("--var", "size=medium"), "medium.env")):
        await mill.run_async(*deploy, *options)  # the test cluster only records this manifest
        sent = cluster.nodes[0].deploys.requests.pop().files
        assert sorted(Path(name).name for name in sent) == ["app.mill", file]
