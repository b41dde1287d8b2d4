"""Demo step: deploy `examples/stack`, roll back a bad version, and restore data from a backup."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import httpx

from examples.demo.images import SHOP_APP_DIR, postgres_image, shop_image
from examples.demo.output import DemoError, print_line
from tests.images.build import push_image

if TYPE_CHECKING:
    from examples.demo.__main__ import Demo

MANIFEST = SHOP_APP_DIR.parent / "shop.mill"
HOST = "shop.example.com"

# The next version: a backward-compatible new column, and a typo in a query.
MIGRATION = "alter table orders add column note text not null default '';\n"
BUG = ("select count(*) from orders", "select count(nota) from orders")


def publish_stack_images(url: str) -> None:
    """Push PostgreSQL, the shop at v1, and a broken v2."""
    push_image(url, "postgres", "system", postgres_image())
    push_image(url, "shop", "v1", shop_image())
    api = (SHOP_APP_DIR / "api.py").read_text().replace(*BUG)
    push_image(url, "shop", "v2", shop_image({"api.py": api, "migrations/002_note.sql": MIGRATION}))


@dataclass
class ShopTrafficStats:
    """The number of requests sent to the shop's page, and their failures."""

    sent: int = 0
    failures: list[str] = field(default_factory=list)


async def show_shop_stack(demo: Demo) -> None:
    """Deploy the stack, then show that a bad version with a migration is rolled back without
    downtime.
    """
    print_line("  (building its images from Debian packages)")
    await asyncio.to_thread(publish_stack_images, f"http://{demo.registry}")
    text = MANIFEST.read_text().replace("registry.example.com", demo.registry)
    text = text.replace('"postgres:15"', f'"{demo.registry}/postgres:system"')
    (demo.directory / "shop.mill").write_text(text)
    # The failure shows immediately, so shorten the health deadline.
    text = text.replace("/shop:v1", "/shop:v2").replace('deadline = "15s"', 'deadline = "6s"')
    (demo.directory / "next.mill").write_text(text)
    (demo.directory / "backups").mkdir()
    await demo.run("mill", "volume", "store", str(demo.directory / "backups"))
    await demo.run("mill", "secret", "set", "shop.db", stdin_text="correct horse")
    await demo.run("mill", "deploy", "shop.mill")
    address = f"http://127.0.0.1:{demo.port(1, 4)}/"
    curl = ("curl", "-sS", "-m", "20", "-H", f"Host: {HOST}")
    await demo.run(
        *curl, "-d", "item=lamp", address, display_as=f"curl -d item=lamp http://{HOST}/"
    )
    async with generate_shop_traffic(address) as stats:
        output = await demo.run("mill", "deploy", "next.mill", check=False)
    if "rolled back" not in output or "shop-migrate: done" not in output:
        raise DemoError("the version with a migration was not rolled back after the migration ran")
    print_line(f"  {stats.sent} requests during the deploy, {len(stats.failures)} failed")
    if stats.failures or not stats.sent:
        raise DemoError(f"requests failed: {stats.failures[:3]}")
    print_line("\n# drain the database's node: its volume moves to another node")
    node = await find_volume_node(demo)
    await demo.run("mill", "drain", node)
    await demo.run("mill", "undrain", node)
    await show_restore_after_node_loss(demo)


async def show_restore_after_node_loss(demo: Demo) -> None:
    """Kill the database's node, mark its volume as lost, and restore the volume from a backup."""
    print_line("\n# lose that node and its disk, then restore the volume from a backup")
    await demo.run("mill", "volume", "backup", "shop-db")
    node = await find_volume_node(demo)
    await demo.run("mill", "dev", "kill", node, "--data", "dev", display_as=f"mill dev kill {node}")
    await wait_until_node_down(demo, node)
    await demo.run("mill", "volume", "forget", "--lost", "--yes", "shop-db")
    await check_order_restored(demo, demo.port(1 if node != "node-1" else 2, 4))


async def check_order_restored(demo: Demo, port: int) -> None:
    """Check, through a surviving node, that the shop's page still lists the earlier order."""
    started_at, page = time.monotonic(), ""
    while "lamp" not in page and time.monotonic() - started_at < 60:
        page = await demo.capture_output(
            "curl",
            "-sS",
            "-m",
            "20",
            "-H",
            f"Host: {HOST}",
            f"http://127.0.0.1:{port}/",
            check=False,
        )
    print_line(f"$ curl http://{HOST}/\n{page.rstrip()}")
    if "lamp" not in page:
        raise DemoError("the order is missing after the restore")


async def wait_until_node_down(demo: Demo, node: str) -> None:
    """Wait until the node is marked down, which takes 15 s without a heartbeat."""
    print_line(f"  (waiting 15 s until {node} is marked down)")
    started_at = time.monotonic()
    while time.monotonic() - started_at < 60:
        nodes = json.loads(await demo.capture_output("mill", "--json", "nodes"))["nodes"]
        if any(row["name"] == node and row["status"] == "down" for row in nodes):
            return
        await asyncio.sleep(0.5)
    raise DemoError(f"{node} was killed but was not marked down within 60 s")


async def find_volume_node(demo: Demo) -> str:
    """Return the node that stores the database's volume."""
    output = await demo.run("mill", "volume", "list")
    return next(word for word in output.split() if word.startswith("node-"))


@contextlib.asynccontextmanager
async def generate_shop_traffic(address: str) -> AsyncIterator[ShopTrafficStats]:
    """Send ten requests per second until the context exits."""
    stats = ShopTrafficStats()

    async def send_requests() -> None:
        async with httpx.AsyncClient(trust_env=False, timeout=20, headers={"Host": HOST}) as client:
            while True:
                stats.sent += 1
                try:
                    response = await client.get(address)
                    if response.status_code != httpx.codes.OK or "lamp" not in response.text:
                        stats.failures.append(f"{response.status_code}: {response.text[:80]}")
                except httpx.HTTPError as error:
                    stats.failures.append(repr(error))
                await asyncio.sleep(0.1)

    task = asyncio.create_task(send_requests())
    try:
        yield stats
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
