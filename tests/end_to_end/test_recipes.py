"""A reader follows the recipes that copy data, or change who may use it, on a busy shop.

`make soak PARTS=recipes` runs the manual's other recipes.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from reconciler.api.calls.tasks import ListTasks
from reconciler.cli.commands.tasks import FINISHED_STATUSES
from tests.docs.database_recipes import apply_excerpt
from tests.docs.sections import read_blocks
from tests.end_to_end.busy_shop import FIRST_ORDER, BusyShop, open_shop, read_steps
from tests.support.wait import wait_until

pytestmark = [pytest.mark.containers, pytest.mark.timeout(900), pytest.mark.slow]


async def test_recipes_keep_the_orders_uploads_and_jobs_of_an_app(
    registry: str, tmp_path: Path
) -> None:
    async with open_shop(tmp_path, registry) as shop:
        await shop.check_recipes(seed_staging, become_non_root, change_password, rename_database)


async def test_clone_gets_the_data_but_not_the_jobs_and_is_deleted_whole(
    registry: str, tmp_path: Path
) -> None:
    async with open_shop(tmp_path, registry, is_project=True) as shop:
        add, fill, start = read_steps("docs/reference/projects.md#clone-an-app")
        await shop.run(add.replace("https://git.example.com/team/shop.git", shop.url))
        await fill_copy(shop, fill, "copy")
        await shop.run(start)
        assert FIRST_ORDER in await shop.request("GET", "/orders", "copy.example.com")
        await check_that_worker_runs(shop, "copy.example.com")
        await shop.check()

        # A run that is still stopping keeps its secret from being deleted.
        await shop.run("mill tasks report-copy --pause && mill git remove copy")
        await wait_until(lambda: have_runs_ended(shop, "report-copy"), "the copy's last run")
        names = {
            "web worker db migrate report": "web-copy worker-copy db-copy migrate-copy report-copy",
            "db-data": "db-data-copy",
            "db.password": "db.password-copy",
        }
        await shop.follow("docs/reference/deploys.md#delete-an-app", names)
        assert "copy" not in await shop.run("mill services; mill tasks; mill secret list")
        await shop.check()


async def have_runs_ended(shop: BusyShop, task: str) -> bool:
    async with shop.cluster.client() as client:
        runs = (await client.call(ListTasks())).runs
    return all(run.status in FINISHED_STATUSES for run in runs if run.name == task)


async def fill_copy(shop: BusyShop, steps: str, suffix: str) -> None:
    """Run the steps up to the restore, and check that the copy then has jobs that nothing runs."""
    await shop.sql(f"insert into jobs values ('{FIRST_ORDER}', 'infinity')")
    output = await shop.run(steps)
    assert f"will work on the copied data: web-{suffix}." in output
    assert await shop.sql("select name from jobs where due = 'infinity'", f"db-{suffix}")
    # If it stays in the queue, this job runs a second time once the copy's worker starts.
    await shop.sql("update jobs set due = now()", f"db-{suffix}")
    await shop.sql("delete from jobs where due = 'infinity'")


async def check_that_worker_runs(shop: BusyShop, host: str) -> None:
    await shop.request("POST", f"/orders/{host}", host)
    await shop.wait_for_job(host)


async def seed_staging(shop: BusyShop) -> None:
    fill, start = read_steps(
        "docs/reference/environments.md#seed-an-environment-with-productions-data"
    )
    await fill_copy(shop, fill, "staging")
    host = shop.hosts.pop("staging")
    await shop.commit()  # a teammate pushes before the queue is cleared
    assert "worker-staging" not in await shop.list_running_services()
    shop.hosts["staging"] = host
    await shop.run(start)
    await shop.wait_for_sources()
    assert FIRST_ORDER in await shop.request("GET", "/orders", host)
    await check_that_worker_runs(shop, host)


async def become_non_root(shop: BusyShop) -> None:
    settings = '  user    = "root"\n'
    for block in read_blocks("docs/reference/containers.md#run-a-container-as-a-non-root-user"):
        if block.language == "sh":
            await shop.run(block.text)
            continue
        new_settings = "".join(re.findall(r"(?m)^  (?!image).*\n", block.text))
        shop.edit(settings, new_settings)
        settings = new_settings
        await shop.commit()
    assert "uid=1000" in await shop.run("mill exec web -- id")


async def change_password(shop: BusyShop) -> None:
    address = "docs/guides/rotation.md#change-the-password-with-a-restart"
    (steps,) = read_steps(address)
    code, _ = await shop.attempt(steps)
    assert code != 0, "the source still declares the secret"
    await shop.wait_for_progress()

    shop.edit('secret "db.password" { generate = 32 }', "")
    await shop.commit()
    await shop.follow(address)


async def rename_database(shop: BusyShop) -> None:
    (block,) = read_blocks("docs/reference/volumes.md#rename-a-service-and-keep-its-data")
    shop.manifest = apply_excerpt(shop.manifest, block.text)
    shop.edit('["db"]', '["postgres"]')
    shop.edit("@db:", "@postgres:")
    await shop.commit()
