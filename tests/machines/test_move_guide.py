"""A shop with a real PostgreSQL follows move-servers.md twice while it receives writes.

The lab's outside is the laptop, the customer, and the witness of task runs. A directory that all
machines see stands in for S3, and a script for systemd.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import re
import shlex
import socket
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from examples.demo.images import postgres_image, shop_image
from reconciler.net.socket_handover import create_ipv4_socket_in_netns
from tests.docs.pages import find_fenced_blocks
from tests.docs.sections import read_blocks
from tests.images.build import push_image
from tests.images.registry import local_registry
from tests.machines.cluster import LabCluster, lab_cluster
from tests.machines.rebuild_and_drill import OUTSIDE, run_init_with_systemd, serve_outside

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(1500)]

LAPTOP = 0
ORDER_INTERVAL_S = 0.3
APP = """
import contextlib, http.server, json, os, pathlib, signal, psycopg2
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        kind, _, name = self.path[1:].partition("/")
        body = {"version": os.environ["VERSION"]}
        if name:
            os.makedirs(f"/app/{kind}", exist_ok=True)
            pathlib.Path(f"/app/{kind}/{name}.pdf").write_text(name)
        if kind in ("uploads", "all"):
            db = psycopg2.connect(os.environ["DATABASE_URL"], connect_timeout=3)
            with contextlib.closing(db), db, db.cursor() as sql:
                sql.execute("create table if not exists orders (name text)")
                sql.execute("insert into orders values (%s); table orders", [name])
                body["rows"] = [row[0] for row in sql]
        if kind == "all":
            body["files"] = [path.read_text() for path in pathlib.Path("/app").glob("*/*.pdf")]
        data = json.dumps(body).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""
TASK = f"""
import os, urllib.request
urllib.request.urlopen("{OUTSIDE}/" + os.environ["MILL_ALLOC"])
"""
"""The id of a scheduled run follows from its due time, so a repeated run has the same id."""
SHOP = """
service "web" {
  image      = "REG/shop:v1"
  port       = 8080
  user       = "0"
  depends_on = ["db"]
  env {
    VERSION      = "v1"
    DATABASE_URL = "postgres://app:${secret(db.password)}@db:5432/app"
  }
  route "shop.example.com" {}
  volume "uploads" { path = "/app/uploads"; size = "1Gi" }
  # more volumes
}

task "billing" { image = "REG/shop:v1"; command = ["/app/task.py"]; schedule = "0 * * * *" }
task "reminders" { image = "REG/shop:v1"; command = ["/app/task.py"]; schedule = "* * * * *" }
"""


class Customer:
    """Places orders, each a row and a file, at the machine that DNS names."""

    def __init__(self, machines: LabCluster) -> None:
        self.machines = machines
        self.dns = 1
        self.acknowledged: list[str] = []
        self.failures = 0
        self.request_lock = threading.Lock()

    def get(self, path: str) -> dict | None:
        lab = self.machines.lab
        connection = http.client.HTTPConnection("shop.example.com")
        connection.sock = create_ipv4_socket_in_netns(lab.machine(LAPTOP).netns, socket.SOCK_STREAM)
        with (
            contextlib.closing(connection),
            contextlib.suppress(OSError, http.client.HTTPException),
        ):
            connection.sock.settimeout(20)
            connection.sock.connect((lab.machine(self.dns).address, 80))
            connection.request("GET", path)
            response = connection.getresponse()
            if response.status == 200:
                return json.loads(response.read())
        return None

    @contextlib.contextmanager
    def keep_ordering(self) -> Iterator[None]:
        stopped = threading.Event()

        def order() -> None:
            for name in map(str, itertools.count()):
                with self.request_lock:
                    if self.get(f"/uploads/{name}"):
                        self.acknowledged.append(name)
                    else:
                        self.failures += 1
                if stopped.wait(ORDER_INTERVAL_S):
                    return

        thread = threading.Thread(target=order)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def check_nothing_is_lost(self, version: str) -> None:
        count = len(self.acknowledged)
        self.machines.wait_until(lambda: len(self.acknowledged) > count + 3)
        expected = set(self.acknowledged)
        stored = self.get("/all")
        assert stored["version"] == version
        assert expected - set(stored["rows"]) == set()
        assert (expected | {"invoice"}) - set(stored["files"]) == set()
        print(f"{len(expected)} acknowledged orders, {self.failures} refused")


class Reader:
    """Runs the guide's `sh` blocks in their order, in a clone of the shop's repository."""

    def __init__(self, machines: LabCluster) -> None:
        self.machines = machines
        self.clone = machines.directory / "shop"
        self.store = machines.directory / "store"
        blocks = read_blocks("docs/guides/move-servers.md")
        *self.steps, self.last_step = (b.text.replace("sudo ", "") for b in blocks)

    def run(self, script: str, number: int = LAPTOP) -> str:
        prologue = f"exec 2>&1; cd {self.clone}; PATH={Path(sys.executable).parent}:$PATH\n"
        prologue += "unset GIT_SSL_CAINFO\n"  # It would override the CA that mill gives the clone.
        argv = [*self.machines.env_prefix(number), "bash", "-ec", prologue + script]
        result = self.machines.lab.run(number, argv, timeout_s=400)
        print(f"{datetime.now(UTC):%T} {number}$ {script}\n{result.stdout}", flush=True)
        assert result.returncode == 0, result.stdout
        return result.stdout

    def run_next_step(self, number: int = LAPTOP, options: str = "") -> str:
        return self.run(f"{self.steps.pop(0).rstrip()} {options}", number)

    def commit(self, old: str, new: str) -> None:
        manifest = self.clone / "shop.mill"
        manifest.write_text(manifest.read_text().replace(old, new))
        self.run("git add *.mill; git commit -qm 'Change the shop'")

    def finish_move(self, output: str, old_version: str, new_version: str) -> None:
        self.run(f"{find_command(output, 'login')} --yes")
        self.commit(f'"{old_version}"', f'"{new_version}"')
        self.run(self.last_step)


def find_command(output: str, name: str) -> str:
    return re.search(rf"^mill {name} .*", output, re.MULTILINE)[0]


def open_shop(reader: Reader) -> None:
    machines = reader.machines
    reader.clone.mkdir()
    reader.store.mkdir()
    database = next(block.text for block in find_fenced_blocks() if block.title == "db.mill")
    database = re.sub(r"postgres:\d+", "REG/postgres:15", database)
    (reader.clone / "shop.mill").write_text(SHOP + database)
    machines.init(1)
    reader.run(find_command(reader.run("mill token create --name ada --role admin", 1), "login"))
    reader.run(
        "git init -qb main; git config user.name Reader; git config user.email reader@example.com\n"
        f"mill volume store {reader.store}; mill git add shop; mill git remote shop"
    )
    reader.commit("REG", machines.registry)
    reader.run("git push mill main")


def recover_rescue(reader: Reader) -> None:
    advice = re.search(r'volume "[^"]+" (\{ path = "/app/invoices".*?\})', reader.run_next_step())
    reader.commit("# more volumes", f'volume "invoices" {advice[1]}')
    # The hourly task must be due during the test, and could then start late on each new machine.
    reader.commit('"0 * * * *"', f'"{(datetime.now(UTC).minute + 2) % 60} * * * *"')
    reader.run("git push mill main")
    reader.run_next_step()


def join_and_leave(reader: Reader, customer: Customer) -> str:
    machines = reader.machines
    join = find_command(reader.run_next_step(), "join")
    machines.initialized.add(2)
    reader.run(f"{join} --name node-2 --data {machines.data_dir(2)}", 2)
    machines.start_agent(2)
    machines.wait_until(lambda: machines.nodes().get("node-2", {}).get("status") == "ready")
    customer.dns = 2
    return reader.run_next_step(1, f"--data {machines.data_dir(1)}")


def rebuild(reader: Reader, customer: Customer) -> str:
    machines = reader.machines
    machines.lab.partition({2}, {3})
    reader.run("mill tasks reminders --pause")
    reader.run_next_step()
    paused_at = machines.get_json(2, "tasks/billing")["paused"]["at"]
    with customer.request_lock:
        pass  # The running request has ended.
    reader.run_next_step()
    machines.wait_until(lambda: machines.get_json(2, "store")["cluster_backup"] > paused_at)
    reader.run_next_step()
    machines.power_off(2)
    command = re.sub(r"s3:\S+ --key-file \S+", str(reader.store), reader.steps.pop(0))
    command = command.replace("password.txt", str(reader.clone / "password.txt"))
    report = run_init_with_systemd(machines, 3, *shlex.split(command)[2:])
    print(report)
    assert [line for line in reader.steps[0].splitlines() if line not in report] == []
    customer.dns = 3
    reader.run_next_step(3)
    reader.run(re.search(r"mill tasks reminders.*", report)[0], 3)
    return report


def test_shop_moves_in_both_ways_without_losing_an_order(tmp_path: Path) -> None:
    images = tmp_path / "images"
    images.mkdir()
    with local_registry(images) as url:
        push_image(url, "postgres", "15", postgres_image())
        push_image(url, "shop", "v1", shop_image({"api.py": APP, "task.py": TASK}))
    with lab_cluster(3, tmp_path / "lab", images) as machines, serve_outside(machines) as runs:
        reader = Reader(machines)
        customer = Customer(machines)
        open_shop(reader)
        assert customer.get("/invoices/invoice")
        assert customer.get("/all"), "the shop cannot use the tutorial's database"
        with customer.keep_ordering():
            recover_rescue(reader)
            reader.finish_move(join_and_leave(reader, customer), "v1", "v2")
            customer.check_nothing_is_lost("v2")
            machines.wait_until(lambda: any("billing" in run for run in runs), 180)

            report = rebuild(reader, customer)
            earlier_runs = len(runs)
            reader.finish_move(report, "v2", "v3")
            customer.check_nothing_is_lost("v3")
            machines.wait_until(lambda: len(runs) > earlier_runs, 180)
        print(runs)
        assert set(Counter(runs).values()) == {1}
        assert reader.steps == []
