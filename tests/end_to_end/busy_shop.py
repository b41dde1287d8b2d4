"""A shop that takes orders and uploads while a reader follows a recipe of the manual.

The sources `shop` and `staging` deploy it from git. Each order has a job, which the workers of all
copies record in one file on the host, as a mail server would.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import re
import shlex
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from pathlib import Path

import httpx

from examples.demo.images import postgres_image, shop_image
from reconciler.api.calls.services import ListServices
from tests.docs.database_recipes import read_recipe
from tests.docs.sections import read_blocks
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.end_to_end.guides import follow_guides, run_script
from tests.images.build import LayerFile, push_image
from tests.proof.database_images import MYSQL, build_mariadb_image
from tests.support.wait import wait_until

FIRST_ORDER = "order-0"
ORDER_INTERVAL_S = 0.3
PROGRESS_TIMEOUT_S = 120.0
MANIFEST = """\
variables { name = "shop"; host = "shop.example.com" }
PROJECT
DATABASE
service "web" {
  APP
  command = ["/app/shop.py", "web"]
  depends_on = ["db"]
  user    = "root"
  port    = 8080
  bake    = "100ms"
  volume "uploads" { path = "/data"; size = "1G"; backup { verify = false } }
  route "${var.host}" { }
}

service "worker" {
  APP
  command = ["/app/shop.py", "worker"]
  depends_on = ["db"]
  bake    = "100ms"
  folder "mail" { path = "/mail" }
  strategy = "surge"
}

task "migrate" {
  APP
  command = ["/app/shop.py", "migrate"]
  depends_on = ["db"]
  run     = "before"
}

task "report" {
  APP
  command  = ["/app/shop.py", "report"]
  schedule = "* * * * *"
}
""".replace(
    "APP",
    """image   = "REGISTRY/busy-shop:1"
  memory  = "96M"
  env {
    DATABASE_URL = "postgres://app:${secret(db.password)}@db:5432/app"
    VERSION      = "v0"
  }""",
)
OWN_ACCOUNT = """
create role shop login password 'shop'; alter database app owner to shop;
alter table users owner to shop; alter table orders owner to shop;
alter table jobs owner to shop; alter table reports owner to shop
"""


def adapt_recipe(anchor: str, image: str) -> str:
    """Return a database recipe with a test image, no tests of its backups, and a short bake."""
    recipe = re.sub(r'image += ".*"', f'image = "{image}"; bake = "100ms"', read_recipe(anchor))
    return recipe.replace("backup { ", "backup { verify = false; ").replace('"10Gi"', '"1G"')


class BusyShop:
    """The shop, its customers' records, and the reader's shell.

    With `is_project`, its names are those of the manual's project `shop`, such as `db-shop` and
    `db-data-shop`. Otherwise, they are `db` and `db-data`. `excused` has the orders and uploads
    that a recipe has said it loses, or whose jobs it has said it repeats.
    """

    def __init__(self, cluster: EndToEndCluster, directory: Path, *, is_project: bool) -> None:
        self.cluster = cluster
        self.directory = directory
        self.home = directory / "home"
        self.url = f"file://{self.home}/shop"
        self.suffix = "-shop" if is_project else ""
        self.manifest = (
            MANIFEST.replace("PROJECT", "project = var.name" if is_project else "")
            .replace("DATABASE\n", adapt_recipe("add-postgresql", "REGISTRY/postgres:15"))
            .replace("REGISTRY", cluster.registry)
        )
        self.hosts = {"shop": "shop.example.com", "staging": "staging.example.com"}
        self.confirmed: dict[str, set[str]] = {"orders": set(), "uploads": set()}
        self.excused: set[str] = set()
        self._attempts: list[str] = []
        self._versions = itertools.count(1)
        self._mail_log = directory / "mail/log"
        self._http = httpx.AsyncClient(timeout=30, trust_env=False)

    async def run(self, script: str) -> str:
        """Run commands that must all succeed, and return their output."""
        code, output = await self.attempt(f"set -e -o pipefail\n{script}")
        assert code == 0, f"{script}\n{output}"
        return output

    async def attempt(self, script: str) -> tuple[int, str]:
        """Run commands as if they were pasted into a shell, and return the exit code and output."""
        code, output = await run_script(self.cluster, self.directory, script)
        print(f"$ {script[:300]}\n{output}exit code {code}")
        return code, output

    async def follow(
        self, address: str, substitutions: Mapping[str, str] = {}, before: str = "", after: str = ""
    ) -> str:
        """Run all steps of a section, and return the output."""
        return await follow_guides(
            self.cluster, self.directory, [address], dict(substitutions), after, beginning=before
        )

    async def sql(self, statement: str, service: str = "", database: str = "app") -> list[str]:
        """Run a statement as the superuser, by default in production, and return its rows."""
        psql = f"psql -U app -qAt -v ON_ERROR_STOP=1 {database} -c {shlex.quote(statement)}"
        await self.run(f"mill exec {service or 'db' + self.suffix} -- {psql} > rows")
        return (self.home / "rows").read_text().splitlines()

    async def request(self, method: str, path: str, host: str = "shop.example.com") -> set[str]:
        """Return the lines of the response. Raises httpx.HTTPError if the request fails."""
        url = f"http://127.0.0.1:{self.cluster.http_port()}{path}"
        response = await self._http.request(method, url, headers={"Host": host})
        return set(response.raise_for_status().text.splitlines())

    async def list_running_services(self) -> set[str]:
        async with self.cluster.client() as client:
            return {
                row.name for row in (await client.call(ListServices())).services if row.allocations
            }

    def write(self, name: str, text: str) -> None:
        """Save a file below the reader's home directory. `REGISTRY` stands for the registry."""
        path = self.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text.replace("REGISTRY", self.cluster.registry))

    def edit(self, old: str, new: str) -> None:
        assert old in self.manifest
        self.manifest = self.manifest.replace(old, new)

    async def commit(self) -> None:
        """Commit the manifest with a new version, which every source must then serve."""
        version = f"v{next(self._versions)}"
        self.manifest = re.sub(r'"v\d+"', f'"{version}"', self.manifest)
        self.write("shop/app.mill", self.manifest)
        await self.run(f"git -C shop commit -qam {version}")
        await self.wait_for_sources()
        for host in self.hosts.values():
            assert await self.request("GET", "/", host) == {version}

    async def wait_for_sources(self) -> None:
        await self.run(
            "".join(
                f'mill git wait {source} --commit "$(git -C shop rev-parse HEAD)" --timeout 5m\n'
                for source in self.hosts
            )
        )

    async def check(self) -> None:
        """Assert that the shop works, deploys one more commit, and has lost or repeated nothing."""
        await self.wait_for_progress()  # first, because a deploy would restart a stuck service
        assert "paused" not in await self.run("mill tasks")
        await self.commit()
        confirmed = {kind: names - self.excused for kind, names in self.confirmed.items()}
        await self.wait_for_progress()
        for kind, names in confirmed.items():
            assert names - await self.request("GET", f"/{kind}") == set(), f"lost {kind}"
        assert confirmed["orders"] - self.count_jobs("begun").keys() == set(), "lost jobs"
        repeated = {name for name, count in self.count_jobs("done").items() if count > 1}
        assert repeated - self.excused == set(), "repeated jobs"

    async def check_recipes(self, *recipes: Callable[[BusyShop], Awaitable[None]]) -> None:
        """Follow each recipe, and check the shop after it. A failed one does not stop the rest."""
        failures = []
        try:
            for recipe in recipes:
                print(f"=== {recipe.__name__}")
                try:
                    await recipe(self)
                except Exception as error:  # noqa: BLE001  # it is raised at the end
                    failures.append(error)
                await self.check()
        finally:
            if failures:
                raise ExceptionGroup("recipes failed", failures)

    async def wait_for_progress(self) -> None:
        """Wait for a new upload, and for the job of a new order."""
        start = len(self._attempts)

        def has_progressed() -> bool:
            names = set(self._attempts[start:])
            return bool(names & self.confirmed["uploads"] and names & {*self.count_jobs("done")})

        await wait_until(has_progressed, "a new upload and a new job", PROGRESS_TIMEOUT_S)

    async def wait_for_job(self, name: str) -> None:
        await wait_until(lambda: self.count_jobs("done")[name], f"job {name}", PROGRESS_TIMEOUT_S)

    def count_jobs(self, step: str) -> Counter[str]:
        return Counter(re.findall(rf"(?m)^{step} (.*)\n", self._mail_log.read_text()))

    @contextlib.contextmanager
    def going_back(self) -> Iterator[None]:
        """Excuse the writes and jobs within the block, which makes a backup and restores it."""
        settled = self.confirmed["uploads"] & {*self.count_jobs("done")}
        yield
        self.excused |= set(self._attempts) - settled

    async def use_own_account(self) -> None:
        """Let the app log in as `shop`, who is no superuser, with the secret `db.url`."""
        for suffix in (self.suffix, f"{self.suffix}-staging"):
            await self.sql(OWN_ACCOUNT, f"db{suffix}")
            await self.run(f"echo postgres://shop:shop@db/app | mill secret set db.url{suffix}")
        await self.use_url_secret()

    async def use_url_secret(self) -> None:
        self.edit("postgres://app:${secret(db.password)}@db:5432/app", "${secret(db.url)}")
        await self.commit()

    async def add_mysql(self) -> None:
        """Add the recipe for MySQL, with MariaDB under the names of MySQL's programs."""
        alias = LayerFile("bin/mysqldump", b'#!/bin/sh\nexec mariadb-dump "$@"\n', 0o755)
        image = await asyncio.to_thread(build_mariadb_image, MYSQL.replace("shop", "app"), [alias])
        push_image(f"http://{self.cluster.registry}", "mariadb", "10", image)
        recipe = adapt_recipe("add-mysql-or-mariadb", f"{self.cluster.registry}/mariadb:10")
        self.manifest += recipe.replace('dump = "mysql"', 'dump = "mariadb"')
        await self.commit()

    async def deploy(self) -> None:
        """Set up the backup store, the mail folder and the repository, and add both sources."""
        self._mail_log.parent.mkdir()
        self._mail_log.touch()
        self._mail_log.chmod(0o666)
        (self.directory / "backups").mkdir()
        folder = f"{self._mail_log.parent} --nodes {','.join(self.cluster.dev.node_names)}"
        await self.run(f"""
            mill volume store {self.directory}/backups
            mill folder set mail {folder} --for worker{self.suffix},worker-copy
            mill folder set mail-staging {folder} --for worker{self.suffix}-staging
            git init -qb main shop
            printf %s {shlex.quote(self.manifest)} > shop/app.mill
            git -C shop add . && git -C shop commit -qm 'Add the shop'
            mill git add shop {self.url} --poll 1s
            mill git add staging {self.url} --poll 1s --environment staging \\
              --environment-host staging.example.com
        """)
        await self.wait_for_sources()

    async def place_orders(self) -> None:
        """Send orders and uploads until cancelled, and record those that the shop confirms."""
        async with self._http:
            for number in itertools.count():
                name = f"order-{number}"
                self._attempts.append(name)
                for kind, names in self.confirmed.items():
                    with contextlib.suppress(httpx.HTTPError):
                        await self.request("POST", f"/{kind}/{name}")
                        names.add(name)
                await asyncio.sleep(ORDER_INTERVAL_S)


def read_steps(address: str) -> list[str]:
    """Return the `sh` blocks of a section, for a test that acts between them."""
    return [block.text for block in read_blocks(address, "sh")]


@functools.cache
def push_shop_image(registry: str, tag: str) -> None:
    program = Path(__file__).with_name("busy_shop_app.py").read_text()
    image = shop_image({"shop.py": program, "tag": tag})
    push_image(f"http://{registry}", "busy-shop", tag, image)


@functools.cache
def _push_images(registry: str) -> None:
    push_shop_image(registry, "1")
    push_image(f"http://{registry}", "postgres", "15", postgres_image())


@contextlib.asynccontextmanager
async def open_shop(
    directory: Path, registry: str, *, is_project: bool = False, nodes: int = 1
) -> AsyncIterator[BusyShop]:
    """Start a cluster with the shop, and keep its customers ordering."""
    _push_images(registry)
    async with run_cluster(directory / "dev", registry, nodes, cpu_milli=16_000) as cluster:
        shop = BusyShop(cluster, directory, is_project=is_project)
        await shop.deploy()
        customers = asyncio.create_task(shop.place_orders())
        try:
            await shop.wait_for_job(FIRST_ORDER)
            yield shop
        finally:
            customers.cancel()
            await asyncio.wait([customers])
