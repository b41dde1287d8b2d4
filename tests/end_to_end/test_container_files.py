"""Files, hosts, ulimits and init set in a manifest reach the program in the container."""

from __future__ import annotations

import subprocess
from hashlib import sha256
from pathlib import Path

import pytest

from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.secrets import SetSecret
from reconciler.api.types.rows import SetSecretRequest
from reconciler.executor.agent.container_runtime import find_tmpfs_directory
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.images.build import push_image, shell_image

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]

SECRET = "k9-nobody-else-writes-this"
SERVICE = """service "tool" {
  image = "REG/shell:v1"; port = 3000; cpu = 0.1; memory = "64M"; user = "app"; init = true
  entrypoint = ["/bin/busybox", "sh", "/opt/run.sh"]
  health { command = ["/bin/busybox", "test", "-e", "/tmp/all-is-well"] }
  tmpfs = ["/tmp"]; read_only = true; disposable_paths = ["/data", "/new/one"]
  ulimits { nofile = "100:200" }
  hosts { "db.internal" = "10.0.0.5" }
  file "/run/key" { content = "KEY ${secret(key)} at ${service.tool.address}"; mode = "0400" }
  env_file = "app.env"
  file "/opt/run.sh" { from = "bin/run.sh" }
  file "/etc/key.der" { from = "key.der" }
}
"""
CHECK_SCRIPT = """set -e
[ "$(busybox sha256sum < /run/key)" = "SUM  -" ]
[ "$(busybox stat -c %U:%a /run/key)" = app:400 ]
[ "$(busybox stat -c %s /etc/key.der)" = 256 ]
[ "$GREETING" = "hello there" ]
[ "$(ulimit -n)" = 100 ]
busybox grep -q '10.0.0.5 db.internal' /etc/hosts
[ "$(busybox ps -o comm | busybox sed -n 2p)" = mill-init ]
busybox touch /tmp/all-is-well
exec busybox httpd -f -p 3000 -h /tmp
"""


def find_files_containing(text: str, *directories: Path) -> list[str]:
    """Return the files under `directories` that contain `text`.

    Uses grep, which skips the holes in the sparse 10 GB build disks.
    """
    return subprocess.run(
        ["grep", "-rlsF", "-D", "skip", text, *directories],
        check=False,
        capture_output=True,
        text=True,
    ).stdout.splitlines()


async def test_container_gets_manifest_files_and_secret_never_reaches_disk(
    cluster: EndToEndCluster,
) -> None:
    push_image(f"http://{cluster.registry}", "shell", "v1", shell_image())
    async with cluster.client() as client:
        await client.call(SetSecret("key", SetSecretRequest(SECRET)))
    expected_hash = sha256(f"KEY {SECRET} at tool.mill:3000".encode()).hexdigest()
    async with cluster.client() as client:
        events = [
            event
            async for event in client.deploy(
                {
                    "app.mill": SERVICE.replace("REG", cluster.registry),
                    "bin/run.sh": CHECK_SCRIPT.replace("SUM", expected_hash),
                    "key.der": bytes(range(256)),
                    "app.env": "GREETING='hello there' # as compose reads it\r\n",
                }
            )
        ]
    assert events[-1].event == "done", events[-1]
    in_memory = find_tmpfs_directory(cluster.dev.run_dir.name.removeprefix("mill-"))
    assert find_files_containing(SECRET, cluster.dev.data_dir) == []
    assert len(find_files_containing(SECRET, in_memory)) == 1
    await cluster.deploy("", prune=True)
    await eventually(lambda: find_files_containing(SECRET, in_memory) == [])


@pytest.mark.parametrize(
    ("user", "reason"),
    [("app\0", "LOGIN: secret user contains a NUL"), ("app-user", "the image has no file /***")],
    ids=["nul", "quoted by runc"],
)
async def test_start_error_shows_no_secret(
    cluster: EndToEndCluster, user: str, reason: str
) -> None:
    password = "only-in-this-error"
    async with cluster.client() as client:
        await client.call(SetSecret("user", SetSecretRequest(user)))
        await client.call(SetSecret("password", SetSecretRequest(password)))
    steps = await cluster.deploy(
        f'service "app" {{\n image = "REG/web:v1"; cpu = 0.1; entrypoint = ["/{password}"]\n'
        'env { LOGIN = "${secret(user)}:${secret(password)}" }\n}'
    )
    assert reason in steps[-1][1].reason
    assert password not in str(steps)


async def test_neither_a_failure_nor_the_log_shows_a_secret(
    cluster: EndToEndCluster,
) -> None:
    password = "hunter2-" + "only-in-the-log" * 20
    push_image(f"http://{cluster.registry}", "shell", "v1", shell_image())
    async with cluster.client() as client:
        await client.call(SetSecret("long", SetSecretRequest(password)))
    steps = await cluster.deploy("""service "app" {
      image = "REG/shell:v1"; cpu = 0.1; stop_timeout = "1s"
      disposable_paths = ["/data", "/new/one"]
      command = ["sh", "-c", "echo starting with $PASSWORD; exec /bin/busybox sleep 999"]
      env { PASSWORD = "${secret(long)}" }
      health {
        command = ["/bin/busybox", "sh", "-c", "echo refused $PASSWORD; exit 1"]; deadline = "2s"
      }
    }""")
    failure = steps[-1][1]
    assert "refused ***" in failure.reason
    assert "starting with ***" in failure.logs
    async with cluster.client() as client:
        assert "hunter2" not in str(steps) + str(await client.call(ListEvents()))
    logs = [cluster.dev.data_dir / name / "logs" for name in cluster.dev.node_names]
    assert find_files_containing("starting with ***", *logs)
    assert not find_files_containing(password, *logs)
