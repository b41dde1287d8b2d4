"""Files outside volumes survive a `git push`, for a user who does only what mill prints."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.services import ShowService
from reconciler.api.calls.volumes import DeleteVolume, ListVolumes
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.git.push_cluster import UserClone, init_clone
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.images.debian import build_debian_image
from tests.support.cli_fork_server import forked_mill_argv

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600)]

FLASK_APP = """
import os, flask
app = flask.Flask(__name__)

@app.route("/<name>", methods=["GET", "PUT"])
def upload(name):
    if flask.request.method == "PUT":
        os.makedirs("uploads", exist_ok=True)
        with open(f"uploads/{name}", "wb") as file:
            file.write(flask.request.data)
    return flask.send_from_directory("uploads", name)

app.run("0.0.0.0", 3000)
"""
NODE_APP = """
const fs = require("fs");
fs.mkdirSync("public/uploads", { recursive: true });
require("http").createServer((request, response) => {
  const path = "public/uploads" + request.url;
  if (request.method === "PUT")
    request.pipe(fs.createWriteStream(path)).on("close", () => response.end());
  else fs.readFile(path, (error, data) => response.end(data));
}).listen(3000);
"""
SQLITE_APP = """
import os, sqlite3, flask
app = flask.Flask(__name__)
db = sqlite3.connect(os.environ["DATABASE"], isolation_level=None, check_same_thread=False)
db.executescript("pragma journal_mode = wal; create table if not exists notes (name, text)")

@app.route("/<name>", methods=["GET", "PUT"])
def note(name):
    if flask.request.method == "PUT":
        db.execute("insert into notes values (?, ?)", (name, flask.request.data))
    return b"".join(row[0] for row in db.execute("select text from notes where name = ?", (name,)))

app.run("0.0.0.0", 3000)
"""
COMMANDS = {
    "flask": '["python3", "uploads.py"]',
    "node": '["node", "server.js"]',
    "sqlite": '["python3", "notes.py"]',
}


@dataclass
class User:
    cluster: EndToEndCluster
    clone: UserClone
    releases: int = 0

    async def mill(self, *arguments: str) -> str:
        code, output = await self.clone.run(
            "env",
            f"MILL_ADDRESS={self.cluster.dev.api_url('node-1')}",
            f"MILL_TOKEN={self.cluster.bootstrap.token}",
            *forked_mill_argv(),
            *arguments,
        )
        print("$ mill", *arguments, f"\n{output}")
        assert code == 0
        return output

    async def push(
        self, services: Mapping[str, str], *, is_new_version: bool = True, is_held: bool = False
    ) -> str:
        self.releases += is_new_version
        await self.clone.commit(
            **{
                name: f'service "{name}" {{\n{body.replace("NUMBER", str(self.releases))}\n}}'
                for name, body in services.items()
            }
        )
        url = self.cluster.dev.api_url("node-1").replace(
            "://", f"://x:{self.cluster.bootstrap.token}@"
        )
        code, output = await self.clone.git("push", f"{url}/git/shop.git", "main")
        print(output)
        assert code == is_held
        return output

    async def follow_commands(self, warning: str) -> None:
        """Run the command in a warning, and then those that it prints for a database."""
        output = await self.mill(*re.findall(r"run `mill (.*?)`", warning)[0].split())
        for commands in re.findall(r"older copy, run: (.*)", output):
            for command in commands.split("; "):
                await self.mill(*command.split()[1:])

    async def request(self, service: str, name: str, body: str | None = None) -> str:
        async with httpx.AsyncClient(timeout=60, trust_env=False) as client:
            response = await client.request(
                "GET" if body is None else "PUT",
                f"http://127.0.0.1:{self.cluster.http_port()}/{name}",
                headers={"Host": f"{service}.localhost"},
                content=body,
            )
        return response.text


def find_warnings(output: str, service: str) -> list[str]:
    return re.findall(rf"warning: {service}: a removed container .*", output)


def follow_edits(body: str, warning: str) -> str:
    if move := re.search(r"wrote (\S+), .* change the app to use (\S+) instead", warning):
        body = body.replace(move[1], move[2])
    return body + "\n" + re.findall(r'volume ".*?}', warning)[0]


@pytest.mark.soak
async def test_uploads_of_flask_and_node_and_an_sqlite_file_survive_a_push(
    registry: str, tmp_path: Path
) -> None:
    code = {
        "uploads.py": FLASK_APP,
        "notes.py": SQLITE_APP,
        "server.js": NODE_APP,
        "public/app.js": "",
    }
    layer = build_layer([LayerFile(f"app/{name}", text.encode()) for name, text in code.items()])
    image = await asyncio.to_thread(
        build_debian_image,
        ["python3-flask", "nodejs"],
        tmp_path / "debs",
        {},
        {},
        [layer],
        WorkingDir="/app",
    )
    push_image(f"http://{registry}", "forgetful", "v1", image)
    services = {
        name: f'image = "{registry}/forgetful:v1"; command = {command}; port = 3000; cpu = 0.1\n'
        f'route "{name}.localhost" {{ }}\n'
        'env { RELEASE = "NUMBER"; DATABASE = "/app/db.sqlite3" }'
        for name, command in COMMANDS.items()
    }
    async with run_cluster(tmp_path / "dev", registry, 1) as cluster:
        user = User(cluster, await init_clone(tmp_path / "shop"))
        await user.mill("git", "add", "shop")
        await user.push(services)
        for name in services:
            await user.request(name, "first", "precious")
        refusal = await user.push(services, is_held=True)
        assert "sqlite has the SQLite database /app/db.sqlite3" in refusal
        assert await user.request("sqlite", "first") == "precious"
        await user.mill("git", "sync", "shop", "--allow-unsafe", "sqlite")

        async def has_rescues() -> bool:
            status = await user.mill("status")
            return all(find_warnings(status, name) for name in services)

        await eventually(has_rescues)
        await user.mill("git", "wait", "shop")
        output = await user.mill("status")
        for name, body in services.items():
            assert await user.request(name, "first") != "precious"
            (warning,) = find_warnings(output, name)
            services[name] = follow_edits(body, warning)
        await user.request("flask", "second", "meanwhile")
        await user.push(services)
        for name in services:
            await user.follow_commands(find_warnings(output, name)[0])
        output = await user.push(services) + await user.mill("status")
        assert "a removed container" not in output
        for name in services:
            assert await user.request(name, "first") == "precious"
        assert await user.request("flask", "second") == "meanwhile"


@pytest.mark.slow
@pytest.mark.stored_data
async def test_files_return_from_each_replica_and_silencing_restarts_nothing(
    registry: str, tmp_path: Path
) -> None:
    files = [
        LayerFile("bin/busybox", find_busybox().read_bytes(), mode=0o755),
        LayerFile("app", is_directory=True, mode=0o755, owner=1000),
    ]
    script = "busybox mkdir -p uploads thumbs static; echo >static/a; exec busybox httpd -fp 3000"
    config = {"Cmd": ["/bin/busybox", "sh", "-c", script], "WorkingDir": "/app", "User": "1000"}
    push_image(
        f"http://{registry}", "forgetful", "small", build_image([build_layer(files)], config)
    )
    body = (
        f'image = "{registry}/forgetful:small"; port = 3000; cpu = 0.1; replicas = 2\n'
        'env { RELEASE = "NUMBER" }'
    )
    async with run_cluster(tmp_path / "dev", registry, 2) as cluster, cluster.client() as client:
        user = User(cluster, await init_clone(tmp_path / "shop"))

        async def list_allocs() -> list[str]:
            rows = (await client.call(ShowService("web"))).allocations
            return sorted(row.id for row in rows if row.status == "healthy")

        async def run_script(alloc: str, text: str) -> str:
            return await user.mill("exec", "-q", alloc, "--", "/bin/busybox", "sh", "-ec", text)

        await user.mill("git", "add", "shop")
        await user.push({"web": body})
        writers = await list_allocs()
        for alloc in writers:
            await run_script(
                alloc, f"busybox mkdir uploads/a; echo {alloc} >uploads/a/{alloc}; echo >thumbs/a"
            )
        task = "busybox sleep 1; echo 1 >report"
        await user.mill("run", "web", "--", "/bin/busybox", "sh", "-c", task)
        thumbs, uploads = find_warnings(await user.push({"web": body}), "web")
        assert len(find_warnings(await user.mill("status", "--check"), "web")) == 2

        before = await list_allocs()
        body += "\n" + re.findall(r"disposable_paths = .*]", thumbs)[0]
        await user.push({"web": body}, is_new_version=False)
        assert await list_allocs() == before
        assert "/app/thumbs" not in await user.mill("status")

        await user.push({"web": follow_edits(body, uploads)})
        await user.follow_commands(uploads)
        output = await run_script(
            (await list_allocs())[0], "echo >uploads/a/new; busybox cat uploads/a/*"
        )
        assert output.split() == writers
        assert not find_warnings(await user.mill("status"), "web")
        for rescue in re.findall(r"web\.\w{8}", await user.mill("volume", "list")):
            await client.call(DeleteVolume(rescue))
        assert not (await client.call(ListVolumes())).left


@pytest.mark.slow
@pytest.mark.stored_data
async def test_refusal_for_an_sqlite_file_prints_the_steps_that_keep_it(
    registry: str, tmp_path: Path
) -> None:
    files = [
        LayerFile("bin/busybox", find_busybox().read_bytes(), mode=0o755),
        LayerFile("app/main.py", b"code"),
    ]
    config = {"Cmd": ["/bin/busybox", "httpd", "-fp", "3000"], "WorkingDir": "/app"}
    push_image(f"http://{registry}", "notes", "v1", build_image([build_layer(files)], config))
    body = (
        f'image = "{registry}/notes:v1"; port = 3000; cpu = 0.1; stop_signal = "SIGKILL"\n'
        'env { RELEASE = "NUMBER" }'
    )
    async with run_cluster(tmp_path / "dev", registry, 1) as cluster:
        user = User(cluster, await init_clone(tmp_path / "shop"))
        shell = ("exec", "-q", "web", "--", "/bin/busybox", "sh", "-ec")
        await user.mill("git", "add", "shop")
        await user.push({"web": body})
        await user.mill(*shell, r"busybox printf 'SQLite format 3\0precious' > notes")
        refusal = await user.push({"web": body}, is_held=True)
        assert "change the app to use /data/notes" in refusal
        assert "precious" in await user.mill(*shell, "busybox cat notes")

        output = await user.push({"web": body + "\n" + re.findall(r'volume ".*?}', refusal)[0]})
        await user.follow_commands(find_warnings(output, "web")[0])
        assert "precious" in await user.mill(*shell, "busybox cat /data/notes")
