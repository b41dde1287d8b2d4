"""Each warning that the manual promises appears in a plain `mill deploy`, as a script runs it."""

from __future__ import annotations

import pytest

from reconciler.executor.containerd.rescue_record import Rescue
from reconciler.fsm.images import BaseImage, BuildInputs
from tests.side_effects.world import World

pytestmark = pytest.mark.slow

TOOLS = """
service "store" { image = "registry.test/store:declares"; port = 80; bake = "100ms" }
service "sso" { image = "registry.test/sso:1"; port = 80; QUICK }
service "closed" {
  image = "registry.test/closed:1"; port = 80; QUICK
  route "closed.example.com" { forward_auth = "http://sso/check" }
  route "shop.example.com" { path = "/tools" }
  route "tools.internal" { tls = true }
}
task "notify" { image = "registry.test/notify:fails"; run = "after" }
"""
STAGED = """
service "portal" {
  image = "registry.test/portal:1"; port = 80; QUICK
  env { KEY = "${secret(smtp)}" }
  route "portal.example.com" { forward_auth = "http://sso/check" }
  listen "tcp" { port = 2222 }
}
"""
NOTES = """
project = "%s"
secret "key" { generate = 8 }
service "db" {
  image = "registry.test/notes:%s"; bake = "100ms"
  health { command = ["check"]; deadline = "2s" }
  env { KEY = "${secret(key)}" }
  volume "files" { path = "/files"; size = "1Gi" }
}
"""


def list_warnings(world: World, command: str = "mill deploy --yes") -> str:
    return filter_warnings(world.run(command))


def filter_warnings(output: str) -> str:
    return "\n".join(line for line in output.splitlines() if "warning:" in line)


def list_missing(warnings: str, *texts: str) -> list[str]:
    """Return the texts that no warning has, followed by the warnings if there are any such."""
    missing = [text for text in texts if text not in warnings]
    return [*missing, warnings] if missing else []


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
    assert "is refused" in world.run("mill deploy ../notes --yes", may_fail=True)
    warnings = list_warnings(world, "mill deploy ../notes --allow-unsafe cache")
    assert "another stack, photos/app.mill" in warnings

    # A hotfix that adds a service is no other stack.
    manifest = (world.checkout / "shop/db.mill").read_text()
    manifest += 'service "backup" { image = "registry.test/backup:1"; QUICK }'
    world.write({"shop/db.mill": manifest, "other/db.mill": manifest})
    assert "another stack" in world.run("mill plan ../other")
    assert "another stack" not in list_warnings(world, "mill deploy db.mill")


def test_hotfix_names_what_it_bypasses_keeps_and_leaves_behind(world: World) -> None:
    world.run("mill scale worker=3")
    world.edit("shop/db.mill", "db:15", "postgres:16")
    output = world.run("mill deploy --yes")
    assert "\n  this manual deploy bypasses the release gates" in f"\n{output}"
    warnings = filter_warnings(output)
    for text in ("replaces the scaling of worker", "app:1` now points", "not rebuilt"):
        assert text in warnings
    world.edit("shop/db.mill", "postgres:16", "postgres:17")
    assert "major version" in list_warnings(world, "mill deploy --yes --allow-unsafe db")
    world.edit("shop/db.mill", 'volume "data"', 'volume "fresh"')
    assert "volume data" in list_warnings(world, "mill deploy --allow-unsafe db")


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
        "`watch` has no effect": service
        % ("next", 'watch = "1m"; volume "tool" { path = "/data"; size = "1Gi" }'),
    }.items():
        with subtests.test(text):
            world.write({"tool/app.mill": manifest})
            assert text in list_warnings(world, "mill deploy ../tool")

    world.edit("shop/app.mill", 'WEB = "1"', 'WEB = "https://pay.shop.example.com"')
    assert "pay.shop.example.com" in list_warnings(world, "mill deploy --yes --environment staging")


def test_deploy_warns_about_what_it_finds_while_it_runs(world: World) -> None:
    world.run("mill git gate prod --protected", "mill secret set smtp-staging password")
    world.write({"tools/app.mill": TOOLS, "shop/portal.mill": STAGED})
    assert not list_missing(
        list_warnings(world, "mill deploy ../tools --allow-unsafe store"),
        'HEALTHCHECK. To use that, give the service this block: health { command = ["check"] }',
        "cannot tell whether route closed.example.com of closed requires credentials",
        "route closed.example.com/ answers 503",
        "closed shares the host shop.example.com with the protected source prod",
        "tools.internal is served over plain HTTP",
        "notify, which runs after the deploy, failed",
    )
    kept = world.reader.read_json("mill deploy-show")["warnings"]
    assert "HEALTHCHECK" in str(kept)
    staged = list_warnings(world, "mill deploy --yes --environment staging")
    assert "answers 503" not in staged, "that route belongs to another deploy"
    assert not list_missing(
        staged,
        "authenticates requests with production's sso",
        "starts to use the existing secret smtp-staging",
    )

    world.write({"notes/app.mill": NOTES % ("notes", "1-sick")})
    assert not list_missing(
        filter_warnings(world.run("mill deploy ../notes", may_fail=True)),
        "Its volume files-notes is new, so it gets",
        "delete it before the next deploy: mill volume delete files-notes",
    )
    world.write({"notes/app.mill": NOTES % ("notes", "1")})
    assert "its first start was interrupted" in list_warnings(world, "mill deploy ../notes")
    world.write({"memos/memos.mill": NOTES % ("memos", "1")})
    assert not list_missing(
        list_warnings(world, "mill deploy ../memos"),
        "stays in volume files-notes",
        "secret key-memos has a new value",
    )


def test_deploy_names_the_changed_inputs_of_an_image_that_it_keeps(world: World) -> None:
    base = "registry.test/base:1"
    world.registry.build_inputs = BuildInputs(
        bases=(BaseImage(base, world.registry.get_digest(base)),), commit=world.live, downloads=True
    )
    world.run("mill secret set npm first")
    world.edit("shop/app.mill", 'context = "site"', 'context = "site"; secrets = ["npm"]')
    world.release()
    world.run("mill secret set npm second")
    world.registry.move_tags()
    world.edit("shop/app.mill", 'WEB = "1"', 'WEB = "2"')
    assert not list_missing(
        list_warnings(world),
        "the build secret npm has changed",
        f"the base image {base} has changed",
        "its Dockerfile adds a URL",
    )
    world.registry.fault = "silent"
    assert f"{base} could not be checked" in list_warnings(world)
    world.registry.fault = ""
    assert "its SOURCE_COMMIT is still" in world.release()


def test_rollback_of_a_hotfix_advises_no_revert(world: World) -> None:
    for value in "23":
        world.edit("shop/app.mill", f'WORKER = "{int(value) - 1}"', f'WORKER = "{value}"')
        world.run("mill deploy --yes")
    output = world.run("mill rollback worker")
    world.cluster.wait(60)
    output += world.run("mill alarms", "mill rollback worker --hold")
    output += "".join(world.cluster.forge.notifications)
    assert "only a hotfix was undone" in output
    assert "revert the commit" not in output


def test_rollback_of_a_commit_advises_a_revert_after_the_rollback_of_a_hotfix(world: World) -> None:
    world.edit("shop/app.mill", 'WORKER = "1"', 'WORKER = "2"')
    world.run("mill deploy", "mill rollback worker")
    world.edit("shop/app.mill", 'WORKER = "2"', 'WORKER = "3"')
    world.release()
    world.cluster.wait(60)
    world.cluster.forge.notifications.clear()
    world.run("mill rollback worker")
    world.cluster.wait(60)
    notifications = "".join(world.cluster.forge.notifications)
    assert "revert the commit" in notifications
    assert "only a hotfix was undone" not in notifications


def test_rescue_is_not_disposable_by_a_manifest_that_may_be_outdated(world: World) -> None:
    world.edit("shop/app.mill", 'env { WORKER = "1" }', 'disposable_paths = ["/cache"]')
    world.release()
    node = world.cluster.processes[world.cluster.log.leader].node
    rescue = Rescue(id="r-1", service="worker", alloc="worker-1", path="/cache", since_ms=0)
    node.applied_position.index = node.ledger.state.index
    assert node._is_rescue_disposable(rescue)
    node.applied_position.index += 1  # as after a start, until the node has replayed its log
    assert not node._is_rescue_disposable(rescue)


def test_approved_commit_is_no_longer_said_to_wait(world: World) -> None:
    world.cluster.wait(60)
    world.run("mill git approve prod")
    world.cluster.wait(330)
    resolved = [text for text in world.cluster.forge.notifications if "resolved: " in text]
    assert f"resolved: {world.waiting[:7]} is no longer waiting for approval" in resolved[-1]
