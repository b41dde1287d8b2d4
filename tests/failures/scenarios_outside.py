"""Outside services that cannot be reached."""

from __future__ import annotations

import contextlib
import re
import socket
import ssl
import time
from pathlib import Path

import pytest

from reconciler.alarms.notifier import NotifierTimings
from tests.failures.rows import covers
from tests.failures.scenarios_releases import release
from tests.failures.site import HOST, HttpReceiver, Site, shell_workload, wait_for, web_service
from tests.git.git_fixtures import GitServer
from tests.images.build import server_image
from tests.images.fake_registry import serve_fake_registry
from tests.support.acme_proxy import AcmeProxy
from tests.support.fake_forge import running_forge
from tests.support.pebble import Pebble


def fetch_certificate(site: Site, host: str = HOST) -> str:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        socket.create_connection(("127.0.0.1", site.port(site.via, 5)), 30) as plain,
        context.wrap_socket(plain, server_hostname=host) as secure,
    ):
        return ssl.DER_cert_to_PEM_cert(secure.getpeercert(binary_form=True))


@covers("the git repository")
def test_unreachable_repository_blocks_neither_rollbacks_nor_deploys(site: Site) -> None:
    release(site, web_service(), "v1")
    release(site, web_service("v2"), "v2")
    away = (site.directory / "shop").rename(site.directory / "away")
    site.wait_for_source("unreachable")
    site.run(*site.wait_for_alarm("source:shop", "unreachable")["line"].split()[1:])
    assert site.is_serving("v2")
    site.mill("git", "rollback", "shop")
    assert site.is_serving("v1")
    site.deploy(web_service(name="other", host="other.test"))
    away.rename(site.directory / "shop")
    site.mill("git", "resume", "shop")
    site.push(web_service("v2", "replicas = 2"))
    site.run("git", "sync", "shop")
    site.wait_until_serving("v2")
    site.wait_for_no_alarms()


@covers("the forge's API")
def test_gate_stays_closed_while_the_forge_is_down_until_an_admin_bypasses_it(site: Site) -> None:
    release(site, web_service(), "v1")
    with running_forge() as forge:
        site.mill("secret", "set", "forge.token", "token")
        with contextlib.closing(GitServer(site.directory.parent)) as server:
            url = server.url_for_directory(f"{site.directory.name}/shop")
            options = ("--forge", "gitea", "--forge-url", forge.url, "--forge-token", "forge.token")
            site.mill("git", "set", "shop", "--url", url, *options)
            site.mill("git", "gate", "shop", "--checks", "test")
            forge.read_error = (503, {})
            site.push(web_service("v2"))
            site.wait_for_source("gated", "503")
            assert site.is_serving("v1")
            assert site.alarms() == []  # only after an hour
            site.mill("git", "sync", "shop", "--now")
            site.wait_until_serving("v2")
            site.mill("git", "remove", "shop")


@covers(
    "an image registry",
    "a tag that was resolved before",
    "a tag that was never resolved",
    "an image that no node has",
    "a registry that responds with `Retry-After`",
)
def test_registry_outage_delays_only_new_images(site: Site) -> None:
    with serve_fake_registry() as registry:
        for tag in ("v1", "v2", "v3", "v4"):
            registry.add_image(tag, server_image(tag, NAME="outage"))

        def web(tag: str, extra: str = "") -> str:
            return web_service(tag, extra).replace("REG", registry.host)

        site.deploy(web("v1"))
        site.deploy(web("v2"))
        registry.statuses[""] = [503] * 10_000
        site.mill("restart", "web")
        site.mill("rollback", "web", "--to", "1")
        assert site.is_serving("v1")
        assert "warning" in site.deploy(web("v2", 'pull = "always"'))
        assert site.is_serving("v2")

        deploy_count = len(site.api("deploys?limit=1000")["deploys"])
        assert registry.host in site.fail_to_deploy(web("v3"))
        assert len(site.api("deploys?limit=1000")["deploys"]) == deploy_count
        assert site.alarms() == []

        digest = server_image("v3", NAME="outage").digest
        output = site.fail_to_deploy(web("v3").replace(":v3", f"@{digest}"))
        assert "cannot pull" in output
        site.wait_for_alarm("deploy:", "cannot pull")
        assert site.is_serving("v2")

        registry.statuses.clear()
        registry.retry_after[:] = ["3600"] * 100
        assert "too many requests" in site.fail_to_deploy(web("v3"))
        registry.retry_after[:] = ["3"]
        started_at = time.monotonic()
        site.deploy(web("v3"))
        assert time.monotonic() - started_at >= 3
        site.wait_for_no_alarms()

        site.deploy("", "--prune", "--yes", "--allow-empty")
        registry.statuses[""] = [503] * 10_000
        site.push(web("v4"))
        site.wait_for_source("waiting", registry.host)
        registry.statuses.clear()
        site.wait_until_serving("v4")


@covers("the certificate authority")
def test_certificate_stays_while_its_authority_is_down(site: Site, tmp_path: Path) -> None:
    pebble = Pebble(tmp_path, site.port("node-1", 4))
    with contextlib.closing(pebble), contextlib.closing(AcmeProxy(pebble)) as authority:
        pebble.start()
        (tmp_path / "root.pem").write_text(pebble.root)
        options = ("--agree-tos", "--public-ip", "any", "--ca-file", str(tmp_path / "root.pem"))
        site.mill(
            "certificates", "set", authority.directory, "--email", "ops@example.com", *options
        )
        site.deploy(web_service().replace("{ }", "{ tls = false }"))
        wait_for(lambda: site.api("routes")["routes"][0].get("certificate_by"))
        wait_for(lambda: b"Pebble" in ssl.PEM_cert_to_DER_cert(fetch_certificate(site)))
        before = fetch_certificate(site)
        authority.unavailable = True
        site.run("certificates", "renew", HOST)
        alarm = site.wait_for_alarm("certificate:authority", "cannot be ordered")
        site.follow_advice(alarm)
        assert fetch_certificate(site) == before
        authority.unavailable = False
        wait_for(lambda: fetch_certificate(site) != before, site.alarms)
        site.wait_for_no_alarms()
        site.mill("certificates", "forget")


@covers("the backup store")
def test_failed_backup_keeps_earlier_ones_and_is_retried_on_schedule(
    site: Site, tmp_path: Path
) -> None:
    store = tmp_path / "store"
    store.mkdir()
    site.mill("volume", "store", str(store))
    volume = 'volume "rows" { path = "/data"; size = "10M"; backup { schedule = "* * * * *" } }'
    script = "echo row > /data/rows; trap exit TERM; $B sleep 9999 & wait"
    site.deploy(shell_workload("db", script, volume))

    def list_backups() -> set[str]:
        return {row["id"] for row in site.api("volumes/rows")["backups"]}

    earlier = wait_for(list_backups)
    away = store.rename(tmp_path / "away")
    site.wait_for_alarm("backup:rows", str(store), also=["backup:cluster"])
    kept = list_backups()
    assert earlier <= kept
    assert not store.exists()  # an unmounted disk must not become a new, empty store
    away.rename(store)
    wait_for(lambda: list_backups() > kept)
    wait_for(lambda: all(alarm["id"] == "backup:cluster" for alarm in site.alarms()), site.alarms)


@covers("the receiver of a log export")
def test_lines_wait_until_the_receiver_is_back(site: Site) -> None:
    script = "trap exit TERM; n=0; while :; do n=$((n+1)); echo line-$n.; $B sleep 1; done"
    with HttpReceiver() as receiver:

        def list_numbers() -> list[int]:
            return list(map(int, re.findall(rb"line-(\d+)\.", b"".join(receiver.bodies))))

        export = f'log_export "all" {{ url = "{receiver.url}" }}\n'
        site.deploy(export)
        site.deploy(export + shell_workload("chatty", script))
        wait_for(list_numbers)
        receiver.status = 503
        site.wait_for_alarm("export:all", "503")
        count = len(list_numbers())
        receiver.status = 200
        wait_for(lambda: len(list_numbers()) > count + 30)
        site.wait_for_no_alarms()
        numbers = list_numbers()
        assert numbers == list(range(1, len(numbers) + 1))


@covers("all machines are lost")
def test_heartbeat_stops_with_the_last_machine(site: Site) -> None:
    with HttpReceiver() as monitor:
        site.mill("secret", "set", "monitor", monitor.url)
        site.deploy('alarm "team" { heartbeat = "monitor" }\n')
        wait_for(lambda: monitor.bodies)
        site.mill("dev", "kill", "node-1")
        monitor.bodies.clear()
        with pytest.raises(TimeoutError):
            wait_for(lambda: monitor.bodies, timeout_s=NotifierTimings().heartbeat_interval_s + 5)
        site.mill("dev", "start", "node-1")
        wait_for(lambda: monitor.bodies)
