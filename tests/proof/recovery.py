"""Lose every machine, and rebuild the cluster from its backups: `make soak PARTS=recovery`.

Three machines in namespaces run two projects. `shop` has PostgreSQL, an alarm and a log export, and
reaches production through staging and an approval. `wiki` has files and needs a labelled node. All
images exist only in the cluster. After the loss comes a drill, a rebuild onto three machines, a
second loss, and a rebuild onto one.

The machines have no systemd, so `mill init` and `mill restore --from` stand for `mill init
--restore`.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from reconciler.api.token_formats import derive_root_token
from tests.end_to_end.conftest import container_skip_reason
from tests.images.build import LayerFile, build_image, build_layer, server_image, write_oci_layout
from tests.images.busybox import find_busybox
from tests.machines.cluster import LabCluster
from tests.machines.lab import Lab
from tests.proof.outside_services import (
    ACME_DIRECTORY,
    RECEIVER,
    S3_ID,
    S3_SECRET,
    STORE,
    OutsideServices,
    run_outside_services,
)
from tests.proof.postgres_upgrade import DEBIAN_BIN_DIR, DEBIAN_SHARE_DIR, build_postgres_layer
from tests.ui.oidc_provider import CLIENT_SECRET

TIMEOUT_S = 600.0
SHOP = f"""project = "shop"
secret "db.password" {{ generate = 32 }}

service "db" {{
  image = "images.mill/postgres:15"; port = 5432; memory = "256M"
  env {{ POSTGRES_PASSWORD = "${{secret(db.password)}}" }}
  volume "db" {{
    path = "/var/lib/postgresql/data"; size = "1Gi"
    backup {{
      schedule = "0 3 1 1 *"; keep = 1
      command  = ["pg_dump", "-U", "postgres", "-Fc", "app"]
      check    = ["psql", "-U", "postgres", "-d", "app", "-c", "select 1 from orders"]
    }}
  }}
}}

service "web" {{
  watch = "1s"
  image = "images.mill/web:v1"; port = 3000; memory = "32M"; replicas = 2
  env {{ VERSION = "RELEASE"; LOG_EVERY_MS = "2000" }}
  route "shop.example.com" {{ tls = true }}
}}

alarm "team" {{ webhook = "hook"; key = "hook-key"; heartbeat = "beat" }}
log_export "logs" {{ url = "{RECEIVER}/v1/logs" }}
"""
WIKI = """project = "wiki"
service "pages" {
  image = "images.mill/httpd:v1"; port = 8080; memory = "32M"; nodes = ["fast"]
  route "wiki.example.com" { tls = true }
  volume "pages" { path = "/data"; size = "100Mi" }
}
"""
HTTPD = (
    "[ -f /data/index.html ] || echo empty > /data/index.html; httpd -p 8080 -h /data; "
    "trap exit TERM; sleep 99999 & wait"
)
PRODUCTION_DB, STAGING_DB, PAGES = "db-shop", "db-shop-staging", "pages-wiki"
SOURCE_SETTINGS = ("name", "url", "branch", "poll", "environment", "gates", "applied")


class Site:
    """The lab, what lies outside it, and the cluster that currently runs on its machines."""

    def __init__(self, lab: Lab, outside: OutsideServices, directory: Path) -> None:
        self.lab, self.outside, self.directory = lab, outside, directory
        self.cluster = LabCluster(lab, directory / "original", "")
        self.cluster.directory.mkdir()
        self.approver_token = self.shop_host = ""

    def mill(self, *args: str, stdin: str = "", exit_code: int = 0) -> str:
        """Run the CLI on machine 1, and return all of its output."""
        result = self.cluster.run_mill(1, *args, stdin=stdin, timeout_s=TIMEOUT_S)
        output = result.stdout + result.stderr
        print(f"$ mill {' '.join(args)}\n{output}", flush=True)
        assert result.returncode == exit_code, output
        return output

    def get(self, resource: str) -> Any:
        return self.cluster.get_json(1, resource)

    def query(self, service: str, sql: str, database: str = "app") -> str:
        psql = ("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-U", "postgres", database)
        return self.cluster.mill(1, "exec", "-q", "-i", service, "--", *psql, stdin=sql).strip()

    def browse(self, host: str, path: str = "/", *options: str) -> str:
        """Request a page from outside over verified HTTPS, and return its body and status."""
        resolve = f"{host}:443:{self.lab.machine(1).address}"
        options += ("--noproxy", "*", "--cacert", str(self.outside.ca_file), "--resolve", resolve)
        return self.cluster.curl(0, f"https://{host}{path}", *options)

    def git(self, repository: str, *args: str) -> str:
        identity = ("-c", "user.name=ada", "-c", "user.email=ada@example.com")
        result = self.lab.run(
            1, ["git", "-C", str(self.directory / repository), *identity, *args], TIMEOUT_S
        )
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def commit(self, repository: str, manifest: str) -> str:
        if not (self.directory / repository).exists():
            (self.directory / repository).mkdir()
            self.git(repository, "init", "-q", "-b", "main")
        (self.directory / repository / "app.mill").write_text(manifest)
        self.git(repository, "add", ".")
        self.git(repository, "commit", "-q", "-m", "release")
        return self.git(repository, "rev-parse", "HEAD")

    def release_shop(self, version: str, host: str = "shop.example.com") -> None:
        """Take a commit through staging and the approval to production."""
        self.shop_host = host
        commit = self.commit(
            "shop", SHOP.replace("RELEASE", version).replace("shop.example.com", host)
        )
        token = derive_root_token((self.cluster.data_dir(1) / "cluster.key").read_bytes())
        self.git("shop", "push", "-q", f"http://x:{token}@127.0.0.1:4400/git/prod.git", "main")
        self.mill("git", "wait", "staging", "--commit", commit)
        self.wait_until(lambda: "approv" in self.get("sources/prod")["reason"])
        assert f"version={version}" not in self.browse(host), "it waits for the approval"
        self.mill("--token", self.approver_token, "git", "approve", "prod", "--commit", commit)
        self.mill("git", "wait", "prod", "--commit", commit)
        self.wait_until(lambda: f"version={version}" in self.browse(host))

    def wait_until(self, predicate: Any) -> None:
        self.cluster.wait_until(predicate, TIMEOUT_S / 2)

    def wait_for_backup_of_settings(self) -> None:
        """Change a setting, and wait until the store has that change and every image."""
        before = self.get("store")["cluster_backup"]
        self.mill("secret", "set", "last-change", stdin=str(before))
        changed = self.get("changes")["changes"][0]["at"]
        self.wait_until(
            lambda: (
                (store := self.get("store"))
                and (store["cluster_backup"] or "") > changed
                and not store["without_image"]
            )
        )

    def lose_every_machine(self, next_name: str) -> None:
        """Cut the power, erase all disks, and create an empty cluster on machine 1."""
        for number in sorted(self.cluster.agents):
            self.cluster.signal_agent(number, signal.SIGSTOP)  # so that no node sees another fail
        self.cluster.tear_down()
        for number in self.cluster.initialized:
            shutil.rmtree(self.cluster.data_dir(number), ignore_errors=True)
        self.outside.requests.clear()
        self.cluster = LabCluster(self.lab, self.directory / next_name, "")
        self.cluster.directory.mkdir()
        self.cluster.init(1)

    def restore_command(self, *options: str, password_file: str = "password.txt") -> list[str]:
        files = ["--key-file", str(self.directory / "key.txt")]
        files += ["--password-file", str(self.directory / password_file)]
        return ["restore", "--from", STORE, *files, *options]

    def read_settings(self) -> dict[str, object]:
        """Return every setting, as the API shows it."""
        secrets = [row["name"] for row in self.get("secrets")["secrets"]]
        services = [row["name"] for row in self.get("services")["services"]]
        return {
            "secrets": {name: self.get(f"secrets/{name}").get("value") for name in secrets},
            "services": {
                name: without_index(self.get(f"services/{name}/manifest")) for name in services
            },
            "sources": [
                {key: row[key] for key in SOURCE_SETTINGS if key in row}
                for row in self.get("sources")["sources"]
            ],
            "tokens": sorted(
                (row["id"], row["name"], row["role"])
                for row in self.get("tokens")["tokens"]
                if row.get("name") in ("ada", "ci", "gone")
            ),
            "web UI": {key: self.get("pages")[key] for key in ("host", "url", "sign_in")},
            "ACME": without_index(self.get("certificates")),
            "log exports": [(row["name"], row["url"]) for row in self.get("status")["log_exports"]],
            "volumes": [(row["name"], row["size"]) for row in self.get("volumes")["volumes"]],
            "images": sorted(row["digest"] for row in self.get("images")["images"]),
            "store": self.get("store")["location"],
        }

    def read_rows(self) -> dict[str, str]:
        sql = "select count(*), md5(string_agg(id || item, ',' order by id)) from orders"
        return {service: self.query(service, sql) for service in (PRODUCTION_DB, STAGING_DB)}


def without_index(response: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in response.items() if key != "index"}


def push_images(site: Site) -> None:
    postgres = build_postgres_layer(
        DEBIAN_BIN_DIR, DEBIAN_SHARE_DIR, DEBIAN_BIN_DIR.with_name("lib")
    )
    env = [f"PATH={DEBIAN_BIN_DIR}:/bin", f"BIN={DEBIAN_BIN_DIR}", "PGHOST=/tmp"]
    env += ["PGDATA=/var/lib/postgresql/data"]
    busybox = find_busybox().read_bytes()
    shell = build_layer(
        [LayerFile(f"bin/{name}", busybox, 0o755) for name in ("sh", "httpd", "sleep")]
    )
    images = {
        "postgres:15": build_image(
            [postgres], {"Entrypoint": ["sh", "/entrypoint"], "Env": env, "StopSignal": "SIGINT"}
        ),
        "httpd:v1": build_image([shell], {"Cmd": ["sh", "-c", HTTPD], "Env": ["PATH=/bin"]}),
        "web:v1": server_image("v1"),
    }
    for name, image in images.items():
        site.mill(
            "push", str(write_oci_layout(image, site.directory / name.partition(":")[0])), name
        )


def set_up_original(site: Site) -> None:
    site.cluster.form_cluster(3)
    push_images(site)
    site.mill("label", "node-2", "fast")
    secrets = {
        "hook": f"{RECEIVER}/hook",
        "beat": f"{RECEIVER}/beat",
        "hook-key": "whsec_" + "a" * 32,
    }
    for name, value in secrets.items():
        site.mill("secret", "set", f"{name}-shop", stdin=value)
    site.mill("secret", "set", "oidc", stdin=CLIENT_SECRET)
    site.approver_token = site.cluster.mill_json(1, "token", "create", "--name", "ada")["token"]
    site.mill("token", "create", "--name", "gone")
    site.mill("token", "revoke", "gone")
    acme = ("--email", "ops@example.com", "--agree-tos", "--public-ip", "any")
    site.mill("certificates", "set", ACME_DIRECTORY, *acme, "--ca-file", str(site.outside.ca_file))
    sign_on = ("--issuer", RECEIVER, "--client-id", "mill", "--secret", "oidc", "--admin", "ops")
    site.mill("ui", "set", "--host", "mill.example.com", *sign_on)

    site.mill("git", "add", "prod")
    staging = ("--environment", "staging", "--environment-host", "staging.example.com")
    site.mill("git", "add", "staging", "mill://prod", *staging)
    site.mill("git", "gate", "prod", "--after", "staging", "--approvers", "ada", "--protected")
    site.release_shop("one")
    commit = site.commit("forge", WIKI)
    site.mill("git", "add", "wiki", f"file://{site.directory / 'forge'}")
    site.mill("git", "wait", "wiki", "--commit", commit)
    site.mill("token", "create", "--name", "ci", "--project", "wiki")

    for service, count in ((PRODUCTION_DB, 50_000), (STAGING_DB, 100)):
        site.query(service, "create database app", "postgres")
        site.query(
            service,
            "create table orders as select n as id, md5(random()::text) as item "
            f"from generate_series(1, {count}) n",
        )
    site.mill("exec", PAGES, "--", "sh", "-c", "echo precious > /data/index.html")
    (site.directory / "key.txt").write_text(f"{S3_ID}:{S3_SECRET}\n")
    output = site.mill("volume", "store", STORE, "--key-file", str(site.directory / "key.txt"))
    (site.directory / "password.txt").write_text(re.findall(r"backup password: (\S+)", output)[0])
    site.wait_for_backup_of_settings()
    for volume in (PRODUCTION_DB, STAGING_DB, PAGES):  # the cluster's backup does not list these
        site.mill("volume", "backup", volume)


def assert_same_settings(site: Site, expected: dict[str, object]) -> None:
    differences = [
        f"{name}:\n  before: {expected[name]}\n  after:  {value}"
        for name, value in site.read_settings().items()
        if value != expected[name]
    ]
    assert not differences, "\n".join(differences)


def assert_everything_works(site: Site) -> None:
    """Check the settings by what they do."""
    outside = site.outside
    site.wait_until(lambda: site.browse("wiki.example.com") == "precious\n 200")
    for host in (site.shop_host, "staging.example.com"):
        site.wait_until(lambda host=host: site.browse(host).endswith(" 200"))
    site.mill("alarms", "test", "team-shop")
    assert outside.has_received("/hook")
    site.wait_until(lambda: outside.has_received("/v1/logs", "web-shop"))
    site.wait_until(lambda: outside.has_received("/beat"))
    cookies = str(site.cluster.directory / "cookies")
    site.wait_until(lambda: not site.browse("mill.example.com").endswith(" 000"))
    site.browse("mill.example.com", "/sign-in", "-L", "-c", cookies, "-b", cookies)
    assert "ann@example.com has the admin role" in site.browse(
        "mill.example.com", "/", "-b", cookies
    )
    volumes = site.get("volumes")["volumes"]
    assert [row["copies"] for row in volumes] == [[]] * 3, "nothing ran on an empty volume"
    site.wait_until(lambda: {row["status"] for row in site.get("sources")["sources"]} == {"synced"})
    site.wait_until(lambda: not site.get("status")["warnings"])


def run_drill(site: Site) -> None:
    outside = site.outside
    files, acme_requests = outside.hash_store_files(), outside.count_acme_requests()
    (site.directory / "wrong.txt").write_text("not the right password")
    site.mill(*site.restore_command(password_file="wrong.txt"), exit_code=6)
    assert (site.get("services")["services"], site.get("store")["location"]) == ([], "")
    site.mill(*site.restore_command("--drill"))
    site.mill("volume", "backup", PRODUCTION_DB, exit_code=6)
    assert outside.hash_store_files() == files
    assert (outside.requests, outside.count_acme_requests()) == ([], acme_requests)


def rebuild_onto_three_machines(site: Site) -> None:
    """Rebuild while the forge is down, and kill the command and the leader halfway."""
    cluster, log = site.cluster, site.directory / "restore.log"
    forge = (site.directory / "forge").rename(site.directory / "forge-is-down")
    argv = cluster.argv(*site.restore_command("--wait-nodes", "3"))
    command = site.lab.spawn(1, [*cluster.env_prefix(1), *argv], log)
    site.wait_until(lambda: "mill join" in log.read_text())
    for number in (2, 3):
        cluster.join(number, token=re.findall(r"--token (\S+)", log.read_text())[0])
    site.wait_until(lambda: site.get("store")["held"])
    command.kill()
    leader = cluster.leader()
    cluster.kill_agent(leader)
    cluster.start_agent(leader)
    site.wait_until(cluster.leader)
    site.mill(*site.restore_command("--wait-nodes", "3"))
    forge.rename(site.directory / "forge")
    site.mill("git", "sync", "wiki")


def rebuild_onto_one_machine(site: Site) -> None:
    """Rebuild without the labelled node. Only its service waits, until the advice is followed."""
    assert "mill label NODE fast" in site.mill(*site.restore_command(), exit_code=1)
    assert site.browse("wiki.example.com").endswith(" 503")
    assert site.browse(site.shop_host).endswith(" 200")
    site.wait_until(lambda: site.outside.has_received("/hook", "mill label NODE fast"))
    site.mill("label", "node-1", "fast")
    site.wait_until(lambda: site.browse("wiki.example.com").endswith(" 200"))
    site.mill(*site.restore_command())


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    if container_skip_reason() or not DEBIAN_BIN_DIR.exists():
        pytest.skip(container_skip_reason() or "needs Debian's PostgreSQL")
    with Lab(3) as lab, run_outside_services(lab, tmp_path / "outside") as outside:
        monkeypatch.setenv("SSL_CERT_FILE", str(outside.ca_file))
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            monkeypatch.delenv(name)
        new_site = Site(lab, outside, tmp_path)
        try:
            yield new_site
        finally:
            new_site.cluster.tear_down()


def test_lost_cluster_is_rebuilt_onto_three_machines_and_then_onto_one(site: Site) -> None:
    set_up_original(site)
    assert_everything_works(site)
    settings, rows = site.read_settings(), site.read_rows()
    nodes = {row["name"]: row["node"] for row in site.get("volumes")["volumes"]}
    assert rows[PRODUCTION_DB].startswith("50000|")

    site.lose_every_machine("drill")
    run_drill(site)
    assert site.read_rows() == rows

    site.lose_every_machine("three")
    rebuild_onto_three_machines(site)
    assert_same_settings(site, settings)
    assert site.read_rows() == rows
    assert {row["name"]: row["node"] for row in site.get("volumes")["volumes"]} == nodes
    assert site.cluster.nodes()["node-2"]["labels"] == ["fast"]
    assert_everything_works(site)

    # The gates, the old token and the ACME account work. Only production gets a new backup, so the
    # next cluster needs the backups of both of its predecessors.
    site.release_shop("two", "new.example.com")
    site.query(PRODUCTION_DB, "insert into orders values (0, 'after the rebuild')")
    site.mill("volume", "backup", PRODUCTION_DB)
    assert len(site.get(f"volumes/{PRODUCTION_DB}")["backups"]) == 2, (
        "keep = 1 spares the original's"
    )
    site.wait_for_backup_of_settings()
    settings, rows = site.read_settings(), site.read_rows()

    site.lose_every_machine("one")
    rebuild_onto_one_machine(site)
    assert_same_settings(site, settings)
    assert site.read_rows() == rows
    assert rows[PRODUCTION_DB].startswith("50001|")
    assert_everything_works(site)
