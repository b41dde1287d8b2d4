"""The oracle of rebuilds, on a real node. BuildKit's cache still has the steps of old images."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from subprocess import PIPE, STDOUT, run

import httpx
import pytest

from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.git.git_fixtures import GitWorkTree, git
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.side_effects.rebuild_oracle import APPS, FIRST_CODES, Image, RebuildOracle
from tests.support.cli_fork_server import forked_mill_argv

pytestmark = [pytest.mark.soak, pytest.mark.containers, pytest.mark.timeout(1800)]

DOCKERFILE = """\
FROM {registry}/patched:1 AS build
SHELL ["/busybox", "sh", "-c"]
COPY {app}/lock/code /lock
RUN --mount=type=secret,id=npm,env=KEY read time _ </proc/uptime; echo $KEY $time >/{app}
COPY {app}/code /
RUN echo $(/busybox cat /code) $(/busybox cat /lock) $(/busybox cat /base /{app}) >/index.html
FROM {registry}/patched:1
COPY --from=build /index.html /
CMD ["/busybox", "sh", "-c", "echo $TOKEN >/token; exec /busybox httpd -f -p 8000"]
"""
SERVICE = """\
service "{app}" {{
  build {{ dockerfile = "{app}/Dockerfile"; secrets = ["npm"] }}
  port = 8000; cpu = 0.05; memory = "32M"; stop_timeout = "1s"; watch = false
  env {{ TOKEN = "${{secret(token)}}" }}
  route "{app}.example.com" {{ }}
}}
"""


class RealTeam:
    """Create it in the event loop, and use it in another thread."""

    def __init__(self, cluster: EndToEndCluster, registry: str, directory: Path) -> None:
        self._cluster = cluster
        self._registry = registry
        self._repository = GitWorkTree(directory)
        self._loop = asyncio.get_running_loop()

    def set_up(self, *, has_staging: bool) -> None:
        self.move_base(0)
        files = {f"{name}/code": code for name, code in FIRST_CODES.items()}
        for app in APPS:
            files[f"{app}.mill"] = SERVICE.format(app=app)
            files[f"{app}/Dockerfile"] = DOCKERFILE.format(app=app, registry=self._registry)
        commit = self._repository.commit(files)
        options = f"{self._repository.url} --branch main --poll 1s"
        self.run("mill secret set npm 0")
        self.run("mill secret set token first")
        self.run(f"mill git add prod {options}")
        self._wait_for("prod", commit)
        if has_staging:
            options += " --environment staging --environment-host staging.example.com"
            self.run(f"mill git add staging {options} --secrets npm,token")
            self._wait_for("staging", commit)
            self.run("mill git gate prod --after staging")
        git(self._repository.directory, "branch", "idea")
        self.run("mill git previews prod --host *.preview.example.com --secrets npm,token")

    def run(self, command: str) -> str:
        address = f"--address={self._cluster.dev.api_url('node-1')}"
        token = f"--token={self._cluster.bootstrap.token}"
        argv = (*forked_mill_argv(), address, token, *command.split()[1:])
        directory = self._repository.directory
        result = run(argv, cwd=directory, stdout=PIPE, stderr=STDOUT, text=True, check=False)
        assert result.returncode == 0, result.stdout
        return result.stdout

    def _list(self, kind: str) -> list[dict]:
        headers = {"authorization": f"Bearer {self._cluster.bootstrap.token}"}
        return json.loads(_get(f"{self._cluster.dev.api_url('node-1')}/v1/{kind}", headers))[kind]

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        asyncio.run_coroutine_threadsafe(eventually(condition, 300.0), self._loop).result()

    def _wait_for(self, name: str, commit: str) -> None:
        def is_deployed() -> bool:
            sources = self._list("sources")
            assert not [item["reason"] for item in sources if item["status"] == "failing"]
            is_idle = all(item["status"] not in ("deploying", "waiting") for item in sources)
            return is_idle and (name, commit) in ((s["name"], s["applied"]) for s in sources)

        self._wait_until(is_deployed)

    def push_codes(self, branch: str, codes: Mapping[str, str]) -> None:
        git(self._repository.directory, "switch", branch)
        commit = self._repository.commit({f"{name}/code": code for name, code in codes.items()})
        git(self._repository.directory, "switch", "main")
        self._wait_for("prod" if branch == "main" else f"prod-{branch}", commit)

    def push_to_gate(self, codes: Mapping[str, str]) -> str:
        commit = self._repository.commit({f"{name}/code": code for name, code in codes.items()})

        def awaits_approval() -> bool:
            (prod,) = (item for item in self._list("sources") if item["name"] == "prod")
            stages = (item for item in self._list("sources") if item["name"] == "staging")
            is_staged = all(item["applied"] == commit for item in stages)
            return is_staged and (prod.get("gated") or {}).get("commit") == commit

        self._wait_until(awaits_approval)
        return commit

    def wait_for_head(self) -> None:
        self._wait_for("prod", self._repository.head())

    def hotfix(self, app: str, code: str) -> None:
        (self._repository.directory / app / "code").write_text(code)
        self.run(f"mill deploy {app}.mill --yes")
        git(self._repository.directory, "checkout", ".")

    def rebuild(self, source: str) -> str:
        def list_rebuilds() -> set[str]:
            ended = (row for row in self._list("deploys") if row["outcome"] != "running")
            return {row["id"] for row in ended if row["origin"].get("no_cache")}

        earlier = list_rebuilds()
        output = self.run(f"mill git sync {source} --no-cache")
        self._wait_until(lambda: bool(list_rebuilds() - earlier))
        self._wait_for(source, self._repository.head())
        return output

    def move_base(self, number: int, *, is_broken: bool = False) -> None:
        program = b"" if is_broken else find_busybox().read_bytes()
        shell = build_layer([LayerFile("busybox", program, mode=0o755)])
        patch = build_layer([LayerFile("base", f"{number}\n".encode())])
        push_image(f"http://{self._registry}", "patched", "1", build_image([shell, patch], {}))

    def read_clock(self) -> float:
        return float(Path("/proc/uptime").read_text().split()[0])

    def _request(self, service: str, path: str) -> str:
        host = service.replace("-", ".") + ".example.com"
        return _get(f"http://127.0.0.1:{self._cluster.http_port()}{path}", {"host": host})

    def read_image(self, service: str) -> Image:
        code, lock, base, secret, built = self._request(service, "/").split()
        return Image(code, lock, int(base), int(secret), float(built))

    def read_token(self, service: str) -> str:
        return self._request(service, "/token")

    def count_replicas(self, service: str) -> int:
        return [name.rpartition("-")[0] for name in self.run("mill ps -q").split()].count(service)


def _get(url: str, headers: Mapping[str, str]) -> str:
    response = httpx.get(url, headers=headers, trust_env=False, verify=False, timeout=60)
    return response.raise_for_status().text


@pytest.mark.parametrize("has_staging", [False, True])
async def test_random_steps_undo_no_rebuild_rollback_or_hotfix(
    registry: str, tmp_path: Path, has_staging: bool
) -> None:
    async with run_cluster(tmp_path / "dev", registry, nodes=1, cpu_milli=8_000) as cluster:
        team = RealTeam(cluster, registry, tmp_path / "shop")

        def play() -> None:
            team.set_up(has_staging=has_staging)
            oracle = RebuildOracle(team, int(has_staging), has_staging=has_staging)
            # The base image stays, so the merge finds all of the preview's steps in the cache.
            for step in ("preview", "docs", "secret", "rebuild", "merge"):
                oracle.take_step(step, "web", "prod")
            # After a commit, it finds only the first stage there.
            for step in ("lock preview", "rebuild", "commit", "merge"):
                oracle.take_step(step, "web", "prod")
            oracle.play(15)

        await asyncio.to_thread(play)
