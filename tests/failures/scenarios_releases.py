"""Releases that fail, from git and by hand."""

from __future__ import annotations

import re
import signal

from tests.failures.rows import covers
from tests.failures.site import Site, shell_workload, wait_for, web_service
from tests.support.sops_files import FIXTURE_DIR

VOLUME = 'volume "data" { path = "/data"; size = "10M"; backup = false }'


def release(site: Site, manifest: str, version: str, **files: str) -> None:
    site.push(manifest, **files)
    site.wait_until_serving(version)
    site.wait_for_source("synced")
    site.wait_for_no_alarms()


@covers(
    "the manifest is invalid, or the build fails",
    "a SOPS file cannot be decrypted, or a secret is missing",
)
def test_commit_that_cannot_start_leaves_the_running_version(site: Site) -> None:
    release(site, web_service(), "v1")
    running = [alloc["id"] for alloc in site.allocations("web")]
    uses_secret = web_service("v2", 'env { KEY = "${secret(api.key)}" }')
    files = {
        "Dockerfile": "FROM scratch\nCOPY no-such-file /\n",
        "secrets.yaml": (FIXTURE_DIR / "rotation-0.yaml").read_text(),
    }
    for manifest, cause in (
        (web_service("v2", "replicaz = 2"), "replicaz"),
        (web_service().replace('image = "REG/web:v1"', "build { }"), "no-such-file"),
        (uses_secret + 'secret "api.key" { from = "secrets.yaml" }\n', "cannot decrypt"),
        (uses_secret, "mill secret set api.key"),
    ):
        site.push(manifest, **files)
        site.wait_for_source("failing", cause)
        alarm = site.wait_for_alarm("source:shop", cause)
        assert cause in site.run("git", "show", "shop")[1]
        assert alarm["line"]
        assert [alloc["id"] for alloc in site.allocations("web")] == running
        assert site.is_serving("v1")
    site.mill("secret", "set", "api.key", "value")
    site.wait_until_serving("v2")
    site.wait_for_no_alarms()


@covers("the new version does not fit")
def test_version_that_does_not_fit_waits_for_capacity(site: Site) -> None:
    large = web_service("v2").replace("cpu = 0.05", "cpu = 2")
    site.deploy(web_service(name="hog", host="hog.test").replace("cpu = 0.05", "cpu = 3"))
    assert "CPU" in site.fail_to_deploy(large).upper()
    assert site.allocations("web") == []
    release(site, web_service(), "v1")
    site.push(large)
    site.wait_for_source("waiting")
    assert "CPU" in site.wait_for_alarm("source:shop")["what"].upper()
    assert site.is_serving("v1")
    site.mill("scale", "hog=0")
    site.wait_until_serving("v2")
    site.wait_for_no_alarms()


@covers("a migration fails")
def test_failed_migration_is_rolled_back_and_its_writes_stay(site: Site) -> None:
    def stack(tag: str, script: str) -> str:
        volume = VOLUME.replace("backup", "shared = true; backup")
        database = shell_workload("db", "trap exit TERM; $B sleep 9999 & wait", volume)
        migration = shell_workload("migrate", script, f'run = "before"\n{volume}', kind="task")
        return web_service(tag) + database + migration

    release(site, stack("v1", "true"), "v1")
    site.push(stack("v2", "echo half > /data/rows; echo no such column >&2; exit 3"))
    assert "no such column" in site.follow_advice(site.wait_for_alarm("source:shop", "migrate"))
    assert site.is_serving("v1")
    assert site.run_in("db", "$B cat /data/rows") == "half\n"
    release(site, stack("v2", "echo whole > /data/rows"), "v2")


@covers("the new version never becomes healthy")
def test_unhealthy_version_is_rolled_back_while_the_old_one_serves(site: Site) -> None:
    def stack(tag: str) -> str:
        return web_service(tag) + web_service(tag, VOLUME, name="db", host="db.test")

    release(site, stack("v1"), "v1")
    site.push(stack("vbad"))
    database_states = set()

    def is_rolled_back() -> bool:
        assert site.is_serving("v1")
        database_states.add(any(row["status"] == "healthy" for row in site.allocations("db")))
        return site.api("sources/shop")["status"] == "failing"

    wait_for(is_rolled_back)
    assert False in database_states
    site.wait_until_serving("v1", "db.test")
    site.wait_for_alarm("source:shop", "/health returned 500")
    release(site, stack("v2"), "v2")


@covers("it keeps crashing or fails most requests in its first minute, or during its own `watch`")
def test_version_that_fails_during_its_watch_is_switched_back(site: Site) -> None:
    watch = 'watch = "2m"; watch_errors = 5\n'
    release(site, web_service("v1", watch), "v1")
    for setting, cause in (
        ("EXIT_AFTER_REQUESTS = 10", "exited with code"),
        ("FAIL_PERCENT = 60", "watch_errors"),
    ):
        site.push(web_service("v2", f"{watch}env {{ {setting} }}"))
        site.wait_until_serving("v2")
        wait_for(lambda: all([site.is_serving("v1") for _ in range(20)]))  # noqa: C419
        site.wait_for_alarm("source:shop", cause, also=["deploy:"])
    release(site, web_service("v2"), "v2")


@covers("it fails later")
def test_version_that_fails_later_is_restarted_and_reported_until_a_rollback(site: Site) -> None:
    release(site, web_service(), "v1")
    release(site, web_service("v2", "env { FAIL_PERCENT = 60 }"), "v2")
    site.get("/end")
    wait_for(
        lambda: [(a["restarts"], a["status"]) for a in site.allocations("web")] == [(1, "healthy")]
    )

    def has_error_alarm() -> bool:
        for _ in range(10):
            site.get()
        return any(alarm["kind"] == "errors" for alarm in site.alarms())

    wait_for(has_error_alarm, site.alarms, 420)
    site.wait_for_alarm("errors:web", "failing requests")
    site.wait_until_serving("v2")
    site.mill("git", "rollback", "shop")
    wait_for(lambda: site.is_serving("v1") and not has_error_alarm(), site.alarms, 420)
    site.wait_for_alarm("source:shop", "held")


@covers("you interrupt `mill deploy` after its build")
def test_interrupted_deploy_continues_until_it_is_cancelled(site: Site) -> None:
    site.deploy(web_service())
    slow = web_service("v2", "env { READY_AFTER_MS = 600000 }").replace('"20s"', '"10m"')
    with site.start("deploy", site.write_manifest(slow)) as command:
        wait_for(lambda: len(site.allocations("web")) == 2)
        command.send_signal(signal.SIGINT)
        output, _ = command.communicate(timeout=60)
    deploy = site.api("deploys")["deploys"][0]
    assert deploy["outcome"] == "running"
    advice = re.search(r"mill (cancel d-\d+)", output)
    assert advice is not None, output
    site.run(*advice[1].split())
    wait_for(lambda: len(site.allocations("web")) == 1)
    assert site.is_serving("v1")
    site.wait_for_no_alarms()
