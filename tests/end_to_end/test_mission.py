"""A first deploy, a webhook, a hotfix and a rollback, as a visitor sees them."""

import hmac
import json

import httpx
import pytest

from tests.end_to_end.conftest import eventually
from tests.end_to_end.task_helpers import run_mill
from tests.git.git_fixtures import GitWorkTree
from tests.images.build import push_image, server_image

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300)]

MANIFEST = """service "web" {
  image = "IMAGE"
  port  = 3000; cpu = 0.1; memory = "64M"; bake = "100ms"
  health { path = "/health"; interval = "1s" }
  route "app.example.com" { }
}"""


async def test_webhook_rollback_and_hotfix_reach_the_visitor(cluster, tmp_path):
    ingress = f"http://127.0.0.1:{cluster.http_port()}"
    repository = GitWorkTree(tmp_path / "app")

    def publish(version):
        push_image(f"http://{cluster.registry}", "mission", version, server_image(version))
        return MANIFEST.replace("IMAGE", f"{cluster.registry}/mission:{version}")

    async def run(command):
        code, stdout, stderr = await run_mill(cluster, *command.split())
        assert code == 0, stdout + stderr
        return stdout

    async def is_serving(version):
        response = await client.get("/", headers={"host": "app.example.com"})
        return f" version={version} " in response.text

    async with httpx.AsyncClient(base_url=ingress, trust_env=False, timeout=60) as client:
        first = repository.commit({"app.mill": publish("first")})
        source = json.loads(await run(f"--json git add mission {repository.url} --poll 1h"))
        await run(f"git wait mission --commit {first}")
        assert await is_serving("first")

        second = repository.commit({"app.mill": publish("second")})
        body = b'{"ref": "refs/heads/main"}'
        signature = hmac.new(source["webhook_secret"].encode(), body, "sha256").hexdigest()
        headers = {
            "content-type": "application/json",
            "x-github-event": "push",
            "x-hub-signature-256": f"sha256={signature}",
        }
        hook = await client.post("/.well-known/mill/hooks/mission", content=body, headers=headers)
        assert hook.is_success, hook.text
        await eventually(lambda: is_serving("second"))
        await run(f"git wait mission --commit {second}")

        await run("git rollback mission")
        assert await is_serving("first")

        (tmp_path / "fix.mill").write_text(publish("hotfix"))
        await run(f"deploy --yes {tmp_path / 'fix.mill'}")
        assert await is_serving("hotfix")
        assert "web" in await run("hotfix list")
    await run("git remove mission --prune")
