"""Follow the recipes that restore or delete data, on a busy shop: `make soak PARTS=recipes`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from reconciler.api.calls.volumes import ListVolumes, ShowVolume
from reconciler.api.types.volumes import VolumeResponse, VolumeRow
from tests.docs.sections import read_blocks
from tests.end_to_end.busy_shop import BusyShop, open_shop, push_shop_image, read_steps
from tests.end_to_end.conftest import run_cluster
from tests.support.wait import wait_until

pytestmark = pytest.mark.containers

SAMPLE_BACKUP = "533ad773"
WIKI = """
service "wiki" {
  image = "REGISTRY/postgres:15"
  port  = 5432
  bake  = "100ms"
  env { POSTGRES_PASSWORD = "wiki"; POSTGRES_USER = "app" }
  health { startup = ["pg_isready", "-h", "127.0.0.1"]; interval = "1s" }
  VOLUME
}
"""
WIKI_VOLUME = 'volume "wiki" { path = "/var/lib/postgresql/data"; size = "1G" }'
COPY_VOLUME = """volume "db-copy" {
  path = "/var/lib/postgresql/data"; size = "1G"; backup { dump = "postgres"; verify = false }
}"""
COMPOSE_FILE = """
services:
  forum:
    image: REGISTRY/postgres:15
    environment: {POSTGRES_PASSWORD: correct-horse}
    volumes: ["forum:/var/lib/postgresql/data"]
volumes: {forum: {}}
"""
WEB_SETTING = '  user    = "root"\n'
"""A line that only the service `web` has."""


async def test_restores_lose_only_the_writes_since_their_backup(
    registry: str, tmp_path: Path
) -> None:
    async with open_shop(tmp_path, registry) as shop:
        await shop.check_recipes(
            restore_backups,
            restore_without_room,
            roll_back_with_files,
            roll_back_with_database,
            roll_back_by_hand,
            bring_files_back,
            bring_embedded_database_back,
            recover_and_delete_database,
            free_disk_space,
        )


async def test_changes_of_databases_and_sources_lose_nothing(registry: str, tmp_path: Path) -> None:
    async with open_shop(tmp_path, registry) as shop:
        await shop.check_recipes(
            share_postgres,
            share_mysql,
            delete_secret,
            import_compose_file,
            discard_hotfix,
            move_service,
            remove_setting,
            remove_source,
            rotate_users,
            remove_staging,
        )


async def test_shop_survives_the_loss_of_a_machine_and_of_the_cluster(
    registry: str, tmp_path: Path
) -> None:
    async with open_shop(tmp_path, registry, nodes=3) as shop:
        await shop.check_recipes(replace_dead_machine)
        async with run_cluster(tmp_path / "new", registry, 1, cpu_milli=16_000) as new_cluster:
            with shop.going_back():
                for volume in await list_volumes(shop):
                    await shop.run(f"mill volume backup {volume.name}")
                await shop.run("mill backup cluster.backup")
                for node in ("node-1", "node-3"):
                    await shop.cluster.dev.kill_node(node)
                shop.cluster = new_cluster
                await restore_cluster(shop)
            await shop.check()


async def list_volumes(shop: BusyShop) -> tuple[VolumeRow, ...]:
    async with shop.cluster.client() as client:
        return (await client.call(ListVolumes())).volumes


async def read_volume(shop: BusyShop, name: str) -> VolumeResponse:
    async with shop.cluster.client() as client:
        return await client.call(ShowVolume(name))


async def find_left_data(shop: BusyShop, path: str) -> str:
    """Wait for the rescue or the orphaned data of a directory, and return its ID."""

    async def list_ids() -> list[str]:
        async with shop.cluster.client() as client:
            return [
                row.id
                for row in (await client.call(ListVolumes())).left
                if row.path.startswith(path)
            ]

    await wait_until(list_ids, f"the data of {path}")
    return (await list_ids())[0]


async def write_note(shop: BusyShop, note: str, service: str = "db") -> None:
    await shop.sql(f"drop table if exists notes; create table notes as select '{note}'", service)


async def back_up_note(shop: BusyShop, note: str) -> str:
    """Back up the database with this note in it, and return the backup's ID."""
    await write_note(shop, note)
    await shop.run("mill volume backup db-data")
    return (await read_volume(shop, "db-data")).backups[-1].id


async def deploy_wiki(shop: BusyShop, volume: str) -> None:
    shop.write("wiki/app.mill", WIKI.replace("VOLUME", volume))
    await shop.run("mill deploy wiki" + ("" if volume else " --allow-unsafe wiki"))


async def restore_backups(shop: BusyShop) -> None:
    (steps,) = read_steps("docs/reference/backups.md#restore-a-backup")
    show, newest, earlier, into_copy = steps.splitlines()
    await deploy_wiki(shop, COPY_VOLUME)
    with shop.going_back():
        backup = await back_up_note(shop, "earlier")
        await back_up_note(shop, "newest")
        await write_note(shop, "mistake")
        assert backup in await shop.run(show)
        await shop.run(newest)
        assert await shop.sql("table notes") == ["newest"]
        await shop.run(earlier.replace(SAMPLE_BACKUP, backup))
    await shop.run(into_copy)
    assert await shop.sql("table notes", "wiki") == ["newest"]
    assert await shop.sql("table notes") == ["earlier"]
    await shop.run("mill delete wiki")


async def restore_without_room(shop: BusyShop) -> None:
    address = "docs/reference/backups.md#if-the-disk-has-no-room-for-the-restored-copy"
    directory = (await read_volume(shop, "db-data")).folder
    assert Path(directory).is_relative_to(shop.directory)
    with shop.going_back():
        backup = await back_up_note(shop, "no room")
        await write_note(shop, "mistake")
        await shop.follow(address, {"DIRECTORY": directory, "--at ID": f"--at {backup}"})
    assert await shop.sql("table notes") == ["no room"]


async def upgrade_web(shop: BusyShop, volumes: str) -> str:
    """Deploy a new image that spoils the data. Return the manifest from before."""
    shop.manifest = re.sub(r"  upgrade .*\n", "", shop.manifest)
    shop.edit(WEB_SETTING, f"{WEB_SETTING}  upgrade {{ backup = [{volumes}] }}\n")
    await shop.commit()
    await write_note(shop, "old schema")
    before = shop.manifest
    push_shop_image(shop.cluster.registry, "2")
    shop.edit("busy-shop:1", "busy-shop:2")
    await shop.commit()
    await shop.run("mill exec web -- sh -c 'printf new-format > /data/format'")
    await write_note(shop, "new schema")
    return before


async def revert_upgrade(shop: BusyShop, manifest: str) -> None:
    await shop.run("git -C shop revert --no-edit HEAD")
    shop.manifest = manifest
    await shop.wait_for_sources()
    assert "new-format" not in await shop.request("GET", "/uploads")


async def roll_back_with_files(shop: BusyShop) -> None:
    address = "docs/reference/app-upgrades.md#roll-back-an-upgrade-with-its-data"
    with shop.going_back():
        before = await upgrade_web(shop, '"uploads"')
        await shop.follow(address, {"gitea": "web --yes"})
    await revert_upgrade(shop, before)
    assert await shop.sql("table notes") == ["new schema"]


async def roll_back_with_database(shop: BusyShop) -> None:
    address = "docs/reference/app-upgrades.md#go-back-with-the-apps-database"
    with shop.going_back():
        before = await upgrade_web(shop, '"uploads", "db-data"')
        await shop.follow(address, {"gitea": "web --yes"})
    await revert_upgrade(shop, before)
    assert await shop.sql("table notes") == ["old schema"]


async def roll_back_by_hand(shop: BusyShop) -> None:
    with shop.going_back():
        before = await upgrade_web(shop, '"uploads", "db-data"')
        backup = (await read_volume(shop, "uploads")).backups[-1].id
        await shop.follow(
            "docs/reference/app-upgrades.md#roll-back-only-some-of-the-data",
            {"gitea": "web", "repositories": "uploads", SAMPLE_BACKUP: backup},
        )
    await revert_upgrade(shop, before)
    assert await shop.sql("table notes") == ["new schema"]


async def lose_and_add_volume(shop: BusyShop, name: str, file: str, content: str) -> str:
    """Write a file outside the volumes, restart, and add its volume. Return the rescue's ID."""
    await shop.run(
        f"""mill exec web -- sh -c 'mkdir /app/{name}; printf "{content}" > /app/{name}/{file}'"""
    )
    await shop.run("mill restart web --allow-unsafe web")
    rescue = await find_left_data(shop, f"/app/{name}")
    volume = f'  volume "{name}" {{ path = "/app/{name}"; size = "1G" }}\n'
    shop.edit(WEB_SETTING, WEB_SETTING + volume)
    await shop.commit()
    return rescue


async def bring_files_back(shop: BusyShop) -> None:
    add_files, _ = read_steps("docs/reference/volumes.md#bring-files-back")
    await lose_and_add_volume(shop, "invoices", "1.pdf", "first ")
    await shop.run("mill exec web -- sh -c 'echo second > /app/invoices/2.pdf'")
    await shop.run(add_files)
    assert "first second" in await shop.run("mill exec web -- sh -c 'cat /app/invoices/*'")


async def bring_embedded_database_back(shop: BusyShop) -> None:
    _, replace = read_steps("docs/reference/volumes.md#bring-files-back")
    header = r"SQLite format 3\0"
    rescue = await lose_and_add_volume(shop, "state", "app.db", f"{header}rescued")
    await shop.run(f"""mill exec web -- sh -c 'printf "{header}empty" > /app/state/app.db'""")
    await shop.run(replace.replace("web.5d41402a", rescue))
    assert "rescued" in await shop.run("mill exec web -- cat /app/state/app.db")


async def recover_and_delete_database(shop: BusyShop) -> None:
    await deploy_wiki(shop, "")
    await write_note(shop, "precious", "wiki")
    shop.write("wiki/app.mill", WIKI.replace("VOLUME", WIKI_VOLUME))
    await shop.follow(
        "docs/reference/volumes.md#recover-a-database-that-had-no-volume",
        {"keep db": "keep wiki"},
        before="cd wiki\n",
    )

    async def has_restarted() -> bool:
        code, output = await shop.attempt("mill exec wiki -- psql -U app -c 'table notes'")
        return code == 0 and "precious" in output

    await wait_until(has_restarted, "the database runs on its earlier data")

    names = {"db-data": "wiki", "delete db": "delete wiki"}
    await shop.follow("docs/reference/volumes.md#delete-a-volume", names)
    await deploy_wiki(shop, WIKI_VOLUME)
    assert await shop.sql("select from pg_tables where tablename = 'notes'", "wiki") == []
    await shop.run("mill delete wiki")


async def free_disk_space(shop: BusyShop) -> None:
    await shop.follow("docs/reference/images.md#free-disk-space")
    address = "docs/troubleshooting/index.md#the-disk-is-full-no-space-left"
    await shop.follow(address, {"NAME": "wiki"})
    assert "wiki" not in [row.name for row in await list_volumes(shop) if row.status != "gone"]


async def share_postgres(shop: BusyShop) -> None:
    address = "docs/reference/databases.md#add-postgresql"
    (block,) = read_blocks(address, "hcl")
    manifest = re.sub(r"postgres:\d+", "REGISTRY/postgres:15", block.text)
    shop.write("shared/app.mill", re.sub(r"\bdb\b", "shared", manifest))
    await shop.follow(address, {"exec db": "exec shared"}, before="mill deploy shared\n")
    address = "docs/reference/databases.md#share-a-database-server-between-apps"
    await shop.follow(address, {"exec db": "exec shared"})
    url = "postgres://blog:$(mill secret get blog.password)@127.0.0.1/blog"
    await shop.run(f'mill exec shared -- psql "{url}" -c "create table posts ()"')


async def delete_secret(shop: BusyShop) -> None:
    (steps,) = read_steps("docs/reference/secrets.md#delete-a-secret")
    await shop.run(f"echo unused | mill secret set smtp.password\n{steps}")
    code, _ = await shop.attempt(steps.replace("smtp.password", "db.password"))
    assert code != 0, "the secret is in use"
    secrets = await shop.run("mill secret list")
    assert "smtp.password" not in secrets
    assert "db.password" in secrets


async def share_mysql(shop: BusyShop) -> None:
    await shop.add_mysql()
    await shop.follow("docs/reference/databases.md#add-mysql-or-mariadb")
    client = "mysql -h 127.0.0.1 -u blog -pPASSWORD blog"
    await shop.run(f"mill exec mysql -- {client} -e 'create table posts (id int)'")


async def import_compose_file(shop: BusyShop) -> None:
    for directory in ("forum", "second-copy"):
        shop.write(f"{directory}/compose.yml", COMPOSE_FILE)
    await shop.follow("docs/guides/import.md#convert-the-file", before="cd forum\n")
    await shop.follow("docs/guides/import.md#deploy", before="cd forum\n")
    address = "docs/reference/import.md#keep-passwords-out-of-the-manifest"
    await shop.follow(address, before="cd second-copy\n")
    assert await shop.run("grep -rl correct-horse forum second-copy") == (
        "forum/compose.yml\nsecond-copy/compose.yml\n"
    )
    password = await shop.run("mill exec forum-forum -- sh -c 'echo $POSTGRES_PASSWORD'")
    assert "correct-horse" in password


async def discard_hotfix(shop: BusyShop) -> None:
    version = await shop.request("GET", "/")
    shop.write("hotfix/app.mill", re.sub(r'"v\d+"', '"fixed"', shop.manifest))
    await shop.follow("docs/reference/hotfixes.md#deploy-a-hotfix", before="cd hotfix\n")
    assert await shop.request("GET", "/") == {"fixed"}
    await shop.follow("docs/reference/hotfixes.md#discard-a-hotfix")
    assert await shop.request("GET", "/") == version


async def move_service(shop: BusyShop) -> None:
    shop.write("company/shop/blog.mill", WIKI.replace("VOLUME", WIKI_VOLUME))
    for name in ("shop", "sites"):
        task = f'task "{name}-index" {{ image = "REGISTRY/busy-shop:1"; schedule = "0 3 1 1 *" }}'
        shop.write(f"company/{name}/index.mill", task)
    wait = 'for name in shop sites; do mill git wait c-$name --commit "$(git rev-parse HEAD)"; done'
    await shop.run(f"""
        git init -q --bare -b main company.git && cd company && git init -qb main
        git add . && git commit -qm 'Add the sites' && git remote add origin ../company.git
        git push -qu origin main
        for name in shop sites; do
          mill git add c-$name file://$HOME/company.git --path $name --poll 1s
        done
        {wait}
    """)
    containers = await shop.run("mill ps -q wiki")
    address = "docs/reference/gitops.md#move-a-service-to-another-source"
    await shop.follow(address, before="cd company\n", after=wait)
    await shop.run("mill git remove c-shop --prune")
    assert await shop.run("mill ps -q wiki") == containers


async def remove_setting(shop: BusyShop) -> None:
    await shop.run("mill cluster export > wanted; mill label node-1 gpu; cp wanted cluster.mill")
    assert "gpu" in await shop.run("mill cluster export")
    address = "docs/reference/cluster-file.md#remove-a-setting-or-a-source"
    await shop.follow(address, {"--prune": "--prune --yes"})
    await shop.run("mill cluster export | diff - wanted")


async def remove_source(shop: BusyShop) -> None:
    (steps,) = read_steps("docs/reference/gitops.md#remove-a-source")
    for command, keeps_services in zip(steps.splitlines(), (True, False), strict=True):
        await shop.run(command)
        assert ("web" in await shop.list_running_services()) == keeps_services
        await shop.run(f"mill git add shop {shop.url} --poll 1s")
        await shop.wait_for_sources()


async def rotate_users(shop: BusyShop) -> None:
    await shop.follow("docs/guides/rotation.md#set-up-two-users-to-avoid-the-outage")
    url = "postgres://app:$(mill secret get db.password-staging)@db/app"
    await shop.run(f"echo {url} | mill secret set db.url-staging")
    await shop.use_url_secret()
    address = "docs/guides/rotation.md#rotate"
    await shop.follow(address)
    await shop.wait_for_progress()
    await shop.follow(address, {"app_a": "OLD_USER", "app_b": "app_a", "OLD_USER": "app_b"})
    await shop.run("mill volume backup db-data")
    users = "select rolname from pg_roles where rolcanlogin order by 1"
    assert await shop.sql(users) == ["app", "app_a"]


async def remove_staging(shop: BusyShop) -> None:
    await shop.follow("docs/reference/environments.md#remove-an-environment")
    del shop.hosts["staging"]

    async def is_gone() -> bool:
        return "staging" not in await shop.run("mill services; mill tasks")

    await wait_until(is_gone, "staging is gone, with any task that was still running")
    assert (await read_volume(shop, "db-data-staging")).status == "unused"


async def replace_dead_machine(shop: BusyShop) -> None:
    for volume in await list_volumes(shop):
        if volume.node == "node-2":
            await shop.run(f"mill volume move {volume.name} node-1")
    await shop.follow("docs/reference/volumes.md#move-a-volume", {"node-3": "node-2"})
    await shop.check()

    async def is_down() -> bool:
        return bool(re.search(r"node-2 +down", await shop.run("mill nodes")))

    with shop.going_back():
        await shop.run("mill volume backup db-data")
        await shop.cluster.dev.kill_node("node-2")
        await wait_until(is_down, "node-2 is down")
        await shop.follow("docs/reference/machines.md#replace-a-dead-machine")
        await shop.follow("docs/reference/backups.md#if-the-volumes-machine-is-gone")
    assert (await read_volume(shop, "db-data")).node != "node-2"


async def restore_cluster(shop: BusyShop) -> None:
    (steps,) = read_steps("docs/reference/cluster-backups.md#restore-step-by-step")
    load_settings, restore_volumes = steps.split("\n", 1)
    (block,) = read_blocks("docs/reference/cluster-backups.md#if-a-volume-stays-held")
    status, retry, give_up = block.text.splitlines()
    await shop.run(load_settings)
    assert "db-data" in await shop.run(status)
    await shop.run(retry)
    await shop.run(give_up.replace("db-data", "uploads-staging"))
    await shop.run(restore_volumes)
