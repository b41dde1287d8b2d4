"""Take real apps through upgrades and back: `make soak PARTS=upgrade-redis`, `upgrade-mysql` or
`upgrade-gitea`.

Each app starts from `mill import` and changes only through `git push`. After each step, the server
itself must report the expected version and exactly the expected items. Redis runs on three nodes,
and also loses its leader during a backup and during the way back.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from reconciler.api.calls.services import ShowService
from tests.end_to_end.conftest import EndToEndCluster, run_cluster, try_start_node
from tests.images.build import BuiltTestImage, LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.images.registry import local_registry
from tests.proof.upgraded_apps import APPS, SLOW_START_S, App, build_postgres_image
from tests.support.cli_fork_server import forked_mill_argv

SERVICE = "app-shop"
STEP_TIMEOUT_S = 600
POLL_INTERVAL_S = 0.02
WEB_SCRIPTS = {"1": "exec httpd -f", "broken": "exit 1", "2": "true; exec httpd -f"}


@dataclass
class Team:
    """The people who run one app: their checkout, and the `mill` command."""

    cluster: EndToEndCluster
    checkout: Path
    app: App

    async def run(self, *argv: str) -> subprocess.CompletedProcess[str]:
        dev = self.cluster.dev
        env = os.environ | {
            "MILL_ADDRESS": ",".join(map(dev.api_url, dev.node_names)),
            "MILL_TOKEN": self.cluster.bootstrap.token,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        return await asyncio.to_thread(
            subprocess.run,
            [*forked_mill_argv(), *argv[1:]] if argv[0] == "mill" else argv,
            cwd=self.checkout,
            env=env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=STEP_TIMEOUT_S,
        )

    async def read(self, *argv: str, code: int = 0) -> str:
        """Run a program, check its exit code, and return its output."""
        result = await self.run(*argv)
        if argv[0] == "mill":
            print(f"$ {' '.join(argv)[:100]}\n{result.stdout}{result.stderr}", end="", flush=True)
        if result.returncode != code:  # the cluster's logs are deleted with it
            for command in ("deploys", "ps", "events"):
                print((await self.run("mill", command)).stdout)
        assert result.returncode == code, f"{' '.join(argv)}\n{result.stdout}{result.stderr}"
        return result.stdout + result.stderr * bool(code)

    async def run_in_app(self, script: str) -> str:
        return await self.read("mill", "exec", "-q", SERVICE, "--", "sh", "-ec", script)

    async def write(self, item: str) -> None:
        await self.run_in_app(f"ITEM={item}; {self.app.write}")

    async def check(self, step: str, version: str, items: str) -> None:
        assert version in await self.run_in_app(self.app.version), step
        assert sorted((await self.run_in_app(self.app.read)).split()) == items.split(), step
        print(f"{self.app.image}: {step} passed", flush=True)

    async def import_stack(self) -> None:
        compose = self.app.compose.replace("REGISTRY", self.cluster.registry)
        (self.checkout / "compose.yml").write_text(compose)
        (self.checkout.parent / "store").mkdir()
        await self.read("mill", "volume", "store", str(self.checkout.parent / "store"))
        await self.read("mill", "import", "-o", "app.mill", "--secrets", "../secrets.sh")
        await self.read("sh", "-c", "[ ! -e ../secrets.sh ] || sh ../secrets.sh")
        await self.read("git", "init", "-qb", "main")
        await self.read("git", "init", "-qb", "main", "--bare", "../shop.git")
        commit = await self.push(self.app.old)
        url = f"file://{self.checkout.parent}/shop.git"
        await self.read("mill", "git", "add", "shop", url, "--poll", "2s")
        await self.wait(commit)
        if self.app.set_up:
            await self.read("mill", *self.app.set_up)

    async def push(self, tag: str, web: str = "") -> str:
        """Change the app's tag, and perhaps that of the other service. Return the commit."""
        manifest = self.checkout / "app.mill"
        text = re.sub(rf'(/{self.app.image}):[^"]+"', rf'\1:{tag}"', manifest.read_text())
        manifest.write_text(re.sub(r'/web:[^"]+"', f'/web:{web}"', text) if web else text)
        await self.read("git", "add", "-A")
        identity = ("-c", "user.name=bot", "-c", "user.email=bot@example.com")
        await self.read("git", *identity, "commit", "-qm", f"Use {tag}")
        await self.read("git", "push", "-q", "../shop.git", "main")
        return (await self.read("git", "rev-parse", "HEAD")).strip()

    async def wait(self, commit: str, code: int = 0) -> str:
        return await self.read("mill", "git", "wait", "shop", "--commit", commit, code=code)

    @property
    def way_back(self) -> tuple[str, ...]:
        return ("mill", "rollback", SERVICE, "--with-data", "--yes", *self.app.rollback_options)

    async def return_to_git(self) -> None:
        """Commit the old tag, and end the hold that the way back has placed."""
        commit = await self.push(self.app.old)
        await self.run("mill", "git", "resume", "shop")  # the revert may have ended the hold
        await self.wait(commit)

    async def kill_leader_when(self, condition: Callable[[], Awaitable[bool]]) -> None:
        """End the leader's process as soon as `condition` is true, and start it again later."""
        leader = await self.cluster.leader()
        pid = self.cluster.pid(leader)
        async with asyncio.timeout(STEP_TIMEOUT_S):
            while not await condition():
                await asyncio.sleep(POLL_INTERVAL_S)
            os.kill(pid, signal.SIGKILL)
            other = next(name for name in self.cluster.dev.node_names if name != leader)
            while (await self.cluster.status(other, stale=True)).leader in (leader, "", None):
                await asyncio.sleep(10 * POLL_INTERVAL_S)
            while not await try_start_node(self.cluster, leader):
                await asyncio.sleep(10 * POLL_INTERVAL_S)


def make_slow(image: BuiltTestImage) -> BuiltTestImage:
    """Return the image with a variable that delays its first start on a volume."""
    manifest = json.loads(image.manifest)
    config = json.loads(image.blobs[manifest["config"]["digest"]])
    blobs = (image.blobs[layer["digest"]] for layer in manifest["layers"])
    layers = list(zip(blobs, config["rootfs"]["diff_ids"], strict=True))
    config["config"]["Env"].append(f"SLOW={SLOW_START_S}")
    return build_image(layers, config["config"])


def publish_images(url: str, app: App) -> None:
    push_image(url, app.image, app.old, app.build_image(app.old))
    push_image(url, app.image, app.new, new := app.build_image(app.new))
    push_image(url, app.image, f"{app.new}-slow", make_slow(new))
    if "postgres:" in app.compose:
        push_image(url, "postgres", "15", build_postgres_image())
    busybox = find_busybox().read_bytes()
    layer = build_layer([LayerFile(f"bin/{name}", busybox, 0o755) for name in ("sh", "httpd")])
    for tag, script in WEB_SCRIPTS.items():
        config = {"Cmd": ["sh", "-c", script], "Env": ["PATH=/bin"], "StopSignal": "SIGKILL"}
        push_image(url, "team/web", tag, build_image([layer], config))


async def bump_and_go_back(team: Team) -> None:
    app = team.app
    await team.wait(await team.push(app.new))
    await team.check("a good bump", app.new, "a")
    await team.write("lost")
    await team.read(*team.way_back)
    await team.check("the way back", app.old, "a")
    await team.write("b")
    await team.read(*team.way_back)
    await team.check("a repeated way back", app.old, "a b")
    await team.return_to_git()


async def bump_beside_failing_service(team: Team) -> None:
    app = team.app
    await team.wait(await team.push(app.new, web="broken"), code=6)
    await team.check("a bump beside a failing service", app.new, "a b")
    await team.write("lost")
    await team.wait(await team.push(app.new, web="2"))
    await team.check("the fix of that service", app.new, "a b lost")
    await team.read(*team.way_back)
    await team.check("the way back after a failed deploy", app.old, "a b")
    await team.return_to_git()


async def lose_leaders(team: Team) -> None:
    app = team.app
    store = team.checkout.parent / "store"

    async def is_backing_up() -> bool:
        return any(store.glob("**/locks/*"))

    async def is_stopped() -> bool:
        async with team.cluster.client() as client:
            return not (await client.call(ShowService(SERVICE))).replicas.healthy

    await team.write("c")
    killer = asyncio.create_task(team.kill_leader_when(is_backing_up))
    commit = await team.push(app.new)
    await killer
    if (await team.run("mill", "git", "wait", "shop", "--commit", commit)).returncode:
        await team.check("a backup that failed with its node", app.old, "a b c")
        await team.read("mill", "git", "sync", "shop", "--retry")
        await team.wait(commit)
    await team.check("a bump that lost its leader", app.new, "a b c")
    await team.write("lost")
    await asyncio.gather(team.run(*team.way_back), team.kill_leader_when(is_stopped))
    await team.read(*team.way_back)
    await team.check("a way back that lost its leader", app.old, "a b c")
    await team.return_to_git()


@pytest.mark.parametrize("name", APPS)
async def test_app_keeps_its_data_through_upgrades_and_back(tmp_path: Path, name: str) -> None:
    app = APPS[name]
    nodes = 3 if name == "redis" else 1
    (tmp_path / "shop").mkdir()
    with local_registry(tmp_path / "registry") as url:
        publish_images(url, app)
        async with run_cluster(tmp_path / "dev", url.removeprefix("http://"), nodes) as cluster:
            team = Team(cluster, tmp_path / "shop", app)
            await team.import_stack()
            await team.write("a")
            await bump_and_go_back(team)
            await bump_beside_failing_service(team)
            if nodes > 1:
                await lose_leaders(team)
            else:
                await team.write("c")
            await team.wait(await team.push(f"{app.new}-slow"))
            await team.check("a slow bump", app.new, "a b c")
