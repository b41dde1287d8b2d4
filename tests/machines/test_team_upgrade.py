"""Upgrade a team's cluster from the last release, use it, downgrade it, and rebuild it.

A failed step does not end the test, so that one run reports every restart, failed request and
refusal.
"""

from __future__ import annotations

import base64
import http.client
import itertools
import shutil
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import timedelta
from pathlib import Path

import pytest

from reconciler.net.socket_handover import create_ipv4_socket_in_netns
from reconciler.version import VERSION
from tests.edge.hosts import FakePublicCa
from tests.git.git_fixtures import GitWorkTree, git
from tests.images.build import publish_demo_images, push_image
from tests.images.compile import compile_server
from tests.images.registry import local_registry
from tests.machines.cluster import ROOT, LabCluster, MachineCommandError, lab_cluster
from tests.machines.rolling import replace_agent, upgrade_order
from tests.proof.database_images import REDIS, build_mariadb_image, build_server_image
from tests.support.shifted_clock import ShiftedClock
from tests.upgrade.versions import LAST_RELEASE_COMMIT, extract_release

pytestmark = [pytest.mark.containers, pytest.mark.slow, pytest.mark.timeout(1200)]

NODES, SPARE = (1, 2, 3), 4
LOGIN, DB_PASSWORD = "team:correct-horse", "the-password-of-the-database"
WEB = """
service "web" {
  image = "REG/web:TAG"; port = 3000; replicas = 2
  health { command = ["/server", "fetch", "api", "3000", "/"] }
  route "shop.example.com" { }
  route "shop.example.com" { path = "/admin"; auth = "team" }
}
"""
SHOP = f"""{WEB}
service "api" {{ image = "REG/api:TAG"; port = 3000; cpu = 0.1; memory = "64M" }}
service "cache" {{ image = "REG/redis:TAG"; port = 6379; tmpfs = ["/data"] }}
service "media" {{
  image = "REG/web:v1"; port = 3000
  volume "media" {{ path = "/media"; size = "10M" }}
}}
"""
OFFICE = """
service "db" {
  image = "REG/mariadb:10"; port = 3306; memory = "400M"
  env { MYSQL_ROOT_PASSWORD = "${secret(db.password)}"; MYSQL_PASSWORD = "unused" }
  volume "db-data" { path = "/var/lib/mysql"; size = "1Gi" }
}
service "writer" {
  image = "REG/mariadb:10"; depends_on = ["db"]; stop_timeout = "10s"
  entrypoint = ["sh", "/write"]
  env { MYSQL_PWD = "${secret(db.password)}"; RELEASE = "TAG" }
  file "/write" { content = "SCRIPT" }
}
service "player" {
  image = "REG/web:TAG"; port = 3000
  folder "films" { path = "/films" }
  route "tv.example.com" { }
  route "tv.example.com" { path = "/admin"; auth = "team" }
  route "tv.example.org" { }
  route "tv.example.org" { path = "/admin" }
}
service "feeds" {
  image = "REG/api:TAG"; port = 3000; cpu = 0.1; memory = "64M"; depends_on = ["db"]
  route "feeds.example.com" { }
}
service "handbook" {
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  route "handbook.example.com" { tls_secret = "handbook" }
}
""".replace(
    "SCRIPT",
    "trap : TERM; while :; do sleep 1; echo login $MYSQL_PWD; "
    "mariadb -h db -u root shop -e 'insert into orders values (left(rand(), 20))' "
    "&& echo query passed || echo query failed; done",
)
INTRANET = """
service "intranet" {
  image = "REG/web:TAG"; port = 3000
  route "intranet.example.com" { auth = "team"; tls = false; tls_secret = "intranet" }
}
"""
COMPOSE = """
services:
  wiki: { image: "REG/web:v1", ports: ["80:3000"], volumes: ["pages:/pages"] }
volumes: { pages: {} }
"""
DOCKERFILE = 'FROM scratch\nCOPY --chmod=755 server /\nEXPOSE 3000\nENTRYPOINT ["/server"]\n'
PREVIEW_WITH_DATA = "copied.preview.example.com/"
STATELESS_PAGES = (
    *("shop.example.com/", "shop.example.com/admin", "staging.example.com/"),
    *("blog.example.com/", "intranet.example.com/", "empty.preview.example.com/"),
    *("feeds.example.com/", "handbook.example.com/"),
)
"""The handbook has a certificate, and stays on plain HTTP because no deploy changes it."""
PAGES = (*STATELESS_PAGES, "wiki.example.com/", "tv.example.com/admin", "tv.example.org/")


class Team:
    """The cluster, its users, and the harm that they have seen."""

    def __init__(self, machines: LabCluster, clock: ShiftedClock, release: Path) -> None:
        self.machines, self.clock, self.release = machines, clock, release
        self.directory = machines.directory
        self.shop = GitWorkTree(self.directory / "shop")
        self.tokens: dict[str, str] = {}
        self.findings: list[str] = []

    def mill(self, line: str, stdin: str = "") -> str:
        return self.machines.mill(1, *line.split(), stdin=stdin, timeout_s=240)

    def render(self, text: str, tag: str = "v1") -> str:
        return text.replace("REG", self.machines.registry).replace("TAG", tag)

    def write(self, name: str, text: str, tag: str = "v1") -> Path:
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(self.render(text, tag))
        return path

    def commit(self, tag: str) -> str:
        return self.shop.commit({"app.mill": self.render(SHOP, tag)})

    def run_ci_script(self, tag: str) -> str:
        """Release a commit to staging as the manual's CI does, with the last release's client."""
        commit = self.commit(tag)
        tree, self.machines.trees[1] = self.machines.trees[1], self.release
        try:
            self.mill(f"validate -f {self.shop.directory}")
            self.mill(f"--token {self.tokens['ci']} git wait staging --commit {commit} --or-later")
        finally:
            self.machines.trees[1] = tree
        assert f"version={tag}" in self.request("staging.example.com/")[1]
        return commit

    def open_preview(self, branch: str) -> None:
        git(self.shop.directory, "branch", branch)
        self.machines.wait_until(lambda: self.request(f"{branch}.preview.example.com/")[0] == 200)
        self.mill(f"git wait prod-{branch}")

    def request(self, page: str, number: int = 1, login: str = LOGIN) -> tuple[int, str]:
        """Request a page from outside the cluster. The status is 0 without a response."""
        host, _, path = page.partition("/")
        headers = {
            "Host": host,
            "Authorization": f"Basic {base64.b64encode(login.encode()).decode()}",
        }
        lab = self.machines.lab
        with closing(http.client.HTTPConnection(host)) as connection:
            connection.sock = create_ipv4_socket_in_netns(lab.machine(0).netns, socket.SOCK_STREAM)
            connection.sock.settimeout(10)
            try:
                connection.sock.connect((lab.machine(number).address, 80))
                connection.request("GET", f"/{path}", headers=headers)
                response = connection.getresponse()
                return response.status, response.read().decode()
            except (OSError, http.client.HTTPException) as error:
                return 0, repr(error)

    def count_orders(self, number: int = 1) -> int:
        query = f"mariadb -uroot -p{DB_PASSWORD} -Ne 'select count(*) from shop.orders'"
        return int(self.machines.mill(number, "exec", "db", "--", "sh", "-c", query))

    def list_backups(self, volume: str) -> list[object]:
        return self.machines.get_json(1, f"volumes/{volume}")["backups"]

    def pass_day(self) -> None:
        self.clock.pass_time_until(self.clock.now() + timedelta(days=1))

    def install(self, tree: Path, numbers: list[int]) -> None:
        """Give these nodes the version in `tree`, one after the other."""
        for number in numbers:
            replace_agent(self.machines, number, tree)

            def is_ready(number: int = number) -> bool:
                row = self.machines.nodes(number).get(f"node-{number}")
                if row is None:  # The release shows an old state until it hears from a leader.
                    return False
                has_version = (row["version"] == VERSION) == (tree == ROOT)
                return has_version and row["status"] == "ready" and self.machines.leader(number) > 0

            self.machines.wait_until(is_ready)

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        started_at = time.monotonic()
        try:
            yield
        except (AssertionError, MachineCommandError, TimeoutError) as error:
            self.findings.append(f"{name}: {error}")
        print(
            f"{name}: {time.monotonic() - started_at:.0f} s, {len(self.findings)} findings so far"
        )

    @contextmanager
    def traffic(self, name: str, pages: tuple[str, ...]) -> Iterator[None]:
        """Request the pages in turn through each node. Any status but 200 is a finding."""
        stop = threading.Event()

        def visit(number: int) -> Counter[tuple[str, int]]:
            results: Counter[tuple[str, int]] = Counter()
            for page in itertools.takewhile(lambda _: not stop.wait(0.04), itertools.cycle(pages)):
                results[page, self.request(page, number)[0]] += 1
            return results

        with ThreadPoolExecutor() as pool:
            visits = pool.map(visit, NODES)
            try:
                yield
            finally:
                stop.set()
        results = sum(visits, Counter())
        if set(results) != {(page, 200) for page in pages}:
            self.findings.append(f"{name}: the pages and their statuses are {results}")

    @contextmanager
    def undisturbed(self, name: str) -> Iterator[None]:
        """Run a step during which no container may restart, and no request or query may fail."""
        machines = self.machines

        def read_facts() -> set[object]:
            rows = machines.allocations().values()
            allocs = {row["id"]: row["service"] for row in rows}
            pids = (item for number in NODES for item in machines.containers(number).items())
            failed_queries = self.mill("logs writer --tail 10000").count("query failed")
            running = {(allocs[alloc], alloc, pid) for alloc, pid in pids if alloc in allocs}
            return {*running, f"{failed_queries} failed queries"}

        before = read_facts()
        with self.traffic(name, PAGES), self.step(name):
            yield
        if (after := read_facts()) != before:
            self.findings.append(f"{name}: {before - after} became {after - before}")


def set_up_on_release(team: Team) -> None:
    machines, mill, directory = team.machines, team.mill, team.directory
    machines.trees = dict.fromkeys(NODES, team.release)
    machines.form_cluster(3)
    for name in ("intranet", "handbook"):
        certificate = FakePublicCa().issue(f"{name}.example.com")
        mill(f"secret set {name}", certificate.chain + certificate.key)
    mill("secret set team", LOGIN)
    mill("secret set db.password", DB_PASSWORD)
    for name in ("store", "films"):
        (directory / name).mkdir()
    password = machines.mill_json(1, "volume", "store", str(directory / "store"))["password"]
    team.write("password.txt", password)
    mill(f"folder set films {directory}/films --nodes node-1 --for player")

    team.write("blog/Dockerfile", DOCKERFILE)
    (directory / "blog/server").write_bytes(compile_server())
    mill(f"new {directory}/blog")
    mill(f"import {team.write('wiki/compose.yaml', COMPOSE)} -o {directory}/wiki/app.mill")
    team.write("office/app.mill", OFFICE)
    team.write("intranet/app.mill", INTRANET)
    commit = team.commit("v1")
    source = f"{team.shop.url} --poll 1s"
    mill(
        f"git add staging {source} --environment staging --environment-host staging.example.com "
        "--auth team --secrets team"
    )
    mill(f"git add prod {source} --suspended")
    mill("git gate prod --after staging")
    mill("git resume prod")
    with ThreadPoolExecutor() as pool:
        stacks = ("blog", "wiki", "office", "intranet")
        list(pool.map(mill, (f"deploy -f {directory}/{name}/app.mill" for name in stacks)))
    mill(f"git wait prod --commit {commit}")

    mill(
        "git previews prod --host *.preview.example.com --secrets team --max-capacity 90 "
        "--auth team --volumes backup"
    )
    team.open_preview("empty")
    mill("volume backup media")
    team.open_preview("copied")
    for limit in ("service web", "project wiki"):
        token = machines.mill_json(1, *f"token create --role deploy --{limit}".split())["token"]
        team.tokens[limit.split()[1]] = token
    team.tokens["ci"] = mill("token create --role deploy --quiet").strip()


def upgrade(team: Team) -> None:
    machines = team.machines
    *followers, leader = upgrade_order(machines, 3)
    with team.undisturbed("mixed versions"):
        team.install(ROOT, followers)
        team.install(team.release, [leader])  # Its restart gives the cluster an upgraded leader.
        assert machines.leader() in followers
    with team.step("deploy in mixed versions"):
        team.mill(f"deploy -f {team.write('intranet/app.mill', INTRANET, 'v2')}")
    with team.undisturbed("way back from mixed versions"):
        team.install(team.release, followers[::-1])
    with team.undisturbed("upgrade"):
        team.install(ROOT, upgrade_order(machines, 3))
        for page in (PREVIEW_WITH_DATA, "shop.example.com/admin"):
            assert (team.request(page)[0], team.request(page, login="team:wrong")[0]) == (200, 401)
    with team.step("masking in a container from before the upgrade"):
        logs = team.mill("logs writer --tail 10000")
        assert "login ***" in logs
        assert DB_PASSWORD not in logs


def work(team: Team) -> None:
    """Do everything else while the commit passes its watch on staging."""
    mill, directory = team.mill, team.directory
    with team.step("CI script"):
        team.run_ci_script("v2")
    commit = team.shop.head()
    with team.step("hotfix by a limited token"):
        hotfix = team.write("hotfix.mill", WEB.replace("REG/web", "REG/api"))
        mill(f"--token {team.tokens['web']} deploy --yes -f {hotfix}")
        mill(f"--token {team.tokens['web']} logs web")
    with team.step("new preview"):
        team.open_preview("new")
    with team.step("new image in the imported manifest"):
        manifest = directory / "wiki/app.mill"
        manifest.write_text(manifest.read_text().replace("web:v1", "web:v2"))
        mill(f"--token {team.tokens['wiki']} deploy -f {manifest}")
        assert "version=v2" in team.request("wiki.example.com/")[1]
    with team.step("new build of the generated manifest"):
        team.write("blog/Dockerfile", f"{DOCKERFILE}ENV VERSION=v2\n")
        mill(f"deploy -f {directory}/blog/app.mill")
        assert "version=v2" in team.request("blog.example.com/")[1]
    with team.step("no nightly backup before the night"):
        assert team.list_backups("db-data") == [], "the upgrade has started it"
    with team.step("manual deploy"):
        mill(f"deploy -f {team.write('office/app.mill', OFFICE, 'v2')}")
        assert "version=v2" in team.request("tv.example.org/")[1]
        assert "version=v2" in team.request("feeds.example.com/")[1]
        assert len(team.list_backups("db-data")) == 1, "a new image of feeds needs a backup"
        team.machines.wait_until(
            lambda: "`stop_timeout` of 10s" in team.machines.run_mill(1, "ps", "writer").stderr
        )
    with team.step("restart and scaling"):
        mill("restart cache")
        mill("scale intranet=2")
    with team.step("restore of the release's backup"):
        mill("volume restore media --yes")
    with team.step("commit"):
        mill("hotfix resolve web")
        mill(f"git wait prod --commit {commit} --timeout 200s")
        assert "version=v2" in team.request("shop.example.com/")[1]
    with team.step("rollback"):
        mill("git rollback prod --yes")
        assert "version=v1" in team.request("shop.example.com/")[1]


def pass_night_and_go_back(team: Team) -> None:
    machines = team.machines
    with team.undisturbed("a day of the new defaults"):
        volumes = ("db-data", "media", "media-staging", "wiki-pages-wiki")  # they take turns
        counts = {name: len(team.list_backups(name)) for name in volumes}
        team.pass_day()
        machines.wait_until(
            lambda: all(len(team.list_backups(name)) > counts[name] for name in volumes), 150
        )
    with team.step("restore of the nightly backup"):
        team.mill("volume restore db-data --yes")
        machines.wait_until(lambda: "query passed" in team.mill("logs writer --tail 2"))
        shutil.copytree(team.directory / "store", team.directory / "copy")
    with team.undisturbed("way back"):
        team.install(team.release, upgrade_order(machines, 3)[::-1])
    with team.step("commit on the release"):
        team.run_ci_script("v1")


def rebuild(team: Team) -> None:
    machines, directory = team.machines, team.directory
    for number in NODES:
        machines.power_off(number)
    machines.init(SPARE, name="node-1")  # the folder's node
    options = f"--from {directory}/copy --password-file {directory}/password.txt"
    machines.mill(SPARE, "restore", *options.split(), timeout_s=300)
    assert team.count_orders(SPARE) > 1
    statuses = {page: team.request(page, SPARE)[0] for page in PAGES if ".preview." not in page}
    assert set(statuses.values()) == {200}, str(statuses)
    machines.mill(SPARE, "git", "wait", "staging", "--commit", team.shop.head())


def test_upgrade_from_the_last_release_harms_nobody(tmp_path: Path) -> None:
    release = extract_release(tmp_path, LAST_RELEASE_COMMIT)
    (images := tmp_path / "images").mkdir()
    with local_registry(images) as url:
        publish_demo_images(url)
        push_image(url, "mariadb", "10", build_mariadb_image())
        redis = [Path("/usr/bin/redis-server")]
        for tag in ("v1", "v2"):
            variables = {"DATA": "/data", "VERSION": tag}
            cache = build_server_image(REDIS, redis, [], variables, Volumes={"/data": {}})
            push_image(url, "redis", tag, cache)
    clock = ShiftedClock(tmp_path / "clock")
    clock.pass_time_until((clock.now() + timedelta(days=1)).replace(hour=12))
    with lab_cluster(SPARE, tmp_path / "lab", images, fork_cli=True) as machines:
        machines.agent_prefix = ["env", *map("=".join, clock.environment.items())]
        team = Team(machines, clock, release)
        with team.step("setup"):
            set_up_on_release(team)
        assert not team.findings
        upgrade(team)
        with team.traffic("work", STATELESS_PAGES):
            work(team)
        pass_night_and_go_back(team)
        with team.step("rebuild"):
            rebuild(team)
    assert not team.findings, "\n\n".join(team.findings)
