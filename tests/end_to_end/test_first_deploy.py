"""Deploy the reference manifest on three real nodes and check the user-visible results."""

from __future__ import annotations

import asyncio
import json
import subprocess
from contextlib import aclosing
from pathlib import Path

import pytest

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.logs import StreamAccessLog
from reconciler.api.calls.metrics import ShowResourceUsage
from reconciler.api.calls.secrets import DeleteSecret, SetSecret, ShowSecret
from reconciler.api.calls.services import ListServices, ShowService
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.types.rows import SetSecretRequest
from tests.edge.http3 import connect_http3
from tests.end_to_end.conftest import EndToEndCluster
from tests.end_to_end.seed import SEED_MANIFEST, command_output, curl, dig, responding_allocs
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.compile import compile_server

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300)]

INVALID_ELF_MACHINE = b"\xff\xff"
"""An `e_machine` value (see elf(5)) that matches no CPU architecture."""
SECRET = "postgres://clear-text-7f3a@db/app"


async def _deploy_seed(cluster: EndToEndCluster) -> list[tuple[str, object]]:
    async with cluster.client() as client:
        await client.call(SetSecret("db.url", SetSecretRequest(SECRET)))
    return await cluster.deploy(SEED_MANIFEST)


async def test_seed_manifest_is_deployed_routed_and_resolved(cluster: EndToEndCluster) -> None:
    steps = await _deploy_seed(cluster)
    phases = [phase for phase, _ in steps]
    assert phases[0] == "started"
    assert phases[-2:] == ["routed", "done"]
    assert phases.count("scheduled") == 3
    for node in ("node-1", "node-2", "node-3"):
        assert len(await responding_allocs(cluster.http_port(node))) == 2
    assert (await curl(cluster.http_port(), host="nobody.example.com")).endswith("404")
    assert (await curl(cluster.http_port(), host="APP.example.com:80")).endswith("200")
    for node in ("node-1", "node-3"):
        web = await dig(cluster.dns_port(node), "web.mill")
        assert web.startswith("10.97.")
        assert await dig(cluster.dns_port(node), "api.mill") not in ("", web)
        assert web == await dig(cluster.dns_port(node), "web.mill", "A", "+tcp")
    assert await dig(cluster.dns_port(), "web.mill", "AAAA") == ""
    status = await command_output("dig", "@127.0.0.1", "-p", str(cluster.dns_port()), "nobody.mill")
    assert "NXDOMAIN" in status
    status = await command_output(
        "dig", "@127.0.0.1", "-p", str(cluster.dns_port()), "web.mill", "AAAA"
    )
    assert "NOERROR" in status
    async with (
        asyncio.timeout(60),
        connect_http3("127.0.0.1", cluster.http_port() + 1, "app.example.com") as tls_client,
    ):
        assert (await tls_client.request("app.example.com")).status == 200
    async with cluster.client() as client:
        allocs = {a.id for a in (await client.call(ShowService("web"))).allocations}
        seen_by: dict[str, set[str]] = {}
        async with (
            asyncio.timeout(60),
            aclosing(client.stream(StreamAccessLog("web", follow=True))) as rows,
        ):
            while len(seen_by) < 3 or not allocs <= set.union(*seen_by.values()):
                line = json.loads((await anext(rows)).line)
                seen_by.setdefault(line["node"], set()).add(line["alloc"])
        async with asyncio.timeout(60):  # metrics include the requests and container usage
            while True:
                top = json.loads(await client.download(ShowResourceUsage()))
                if "app.example.com" in {host["host"] for host in top["hosts"]}:
                    break
                await asyncio.sleep(0.1)
    assert {usage["id"] for usage in top["allocations"]} >= allocs
    assert top["silent"] == []


@pytest.mark.slow
async def test_container_reaches_another_service_by_name(cluster: EndToEndCluster) -> None:
    """Health commands fetch `web.mill` from each node with a client, and plain `web` as programs
    from a compose file do.
    """
    steps = await cluster.deploy("""
service "web" {
  image = "REG/web:v1"; port = 3000; replicas = 1; cpu = 0.1; memory = "64M"
  health { path = "/health"; interval = "1s" }
}
service "asker" {
  image = "REG/api:v1"; port = 8080; replicas = 3; cpu = 0.1; memory = "64M"
  depends_on = ["web"]
  env { PEER = "${service.web.address}" }
  health { command = ["/server", "fetch", "web.mill", "3000", "/health"]; deadline = "20s" }
}
service "plain" {
  image = "REG/api:v1"; port = 8080; cpu = 0.1; memory = "64M"; depends_on = ["web"]
  health { command = ["/server", "fetch", "web", "3000", "/health"]; deadline = "20s" }
}
""")
    assert steps[-1][1].outcome == "deployed", steps[-1]
    files = [
        path
        for node in ("node-1", "node-2", "node-3")
        for path in (cluster.dev.data_dir / node).glob("mounts/asker-*/resolv.conf")
    ]
    assert [path.read_text().splitlines()[0] for path in files] == ["nameserver 169.254.77.53"] * 3


async def test_broken_deploy_leaves_the_same_containers_serving(cluster: EndToEndCluster) -> None:
    await _deploy_seed(cluster)
    before = await responding_allocs(cluster.http_port())
    # If the log is written only after the first probe, the agent reports it a second later.
    broken = SEED_MANIFEST.replace("web:v1", "web:vbad").replace(
        'interval = "5s"', 'interval = "5s"; deadline = "4s"'
    )
    steps = await cluster.deploy(broken)
    step = steps[-1][1]
    assert step.outcome == "rolled_back"
    assert "500" in step.reason
    assert any("serving" in line for line in step.logs)
    assert await responding_allocs(cluster.http_port()) == before
    async with cluster.client() as client:
        services = (await client.call(ListServices())).services
    assert {s.name: s.revision for s in services} == {"web": 1, "api": 1}


@pytest.mark.slow
async def test_wrong_port_error_names_the_port_the_container_listens_on(
    cluster: EndToEndCluster,
) -> None:
    """The reason appears in the allocation list during the deploy, and then in the deploy's
    failure.
    """
    deploying = asyncio.create_task(
        cluster.deploy("""
service "astray" {
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  env { PORT = "8080" }
  health { path = "/health"; deadline = "5s" }
}
""")
    )
    expected_reason = "port 3000: connection refused; the container listens on 8080, not 3000"
    async with cluster.client() as client:
        reasons = {""}
        while expected_reason not in reasons and not deploying.done():
            reasons = {
                alloc.reason
                for service in (await client.call(ListServices())).services
                for alloc in service.allocations
                if service.name == "astray"
            }
            await asyncio.wait([deploying], timeout=0.1)
    assert expected_reason in reasons
    step = (await deploying)[-1][1]
    assert step.reason.endswith(f"was not healthy within 5 s: {expected_reason}")


@pytest.mark.slow
async def test_out_of_memory_is_distinguished_from_exit(cluster: EndToEndCluster) -> None:
    oom_manifest = """
service "eater" {
  image = "REG/web:v1"; cpu = 0.5; memory = "32M"
  command = ["eat", "256"]
  health { command = ["/server", "read", "/nothing"]; deadline = "20s" }
}
"""
    step = (await cluster.deploy(oom_manifest))[-1][1]
    assert "out of memory" in step.reason
    exit_manifest = oom_manifest.replace('["eat", "256"]', '["exit", "7"]')
    step = (await cluster.deploy(exit_manifest))[-1][1]
    assert "exited with code 7" in step.reason


@pytest.mark.slow
async def test_image_for_another_architecture_is_reported(cluster: EndToEndCluster) -> None:
    program = bytearray(compile_server())
    program[18:20] = INVALID_ELF_MACHINE
    foreign = build_image(
        [build_layer([LayerFile("server", bytes(program), mode=0o755)])],
        {"Entrypoint": ["/server"]},
    )
    push_image(f"http://{cluster.registry}", "foreign", "v1", foreign)
    # Set a port: a worker counts as healthy once it runs, which on a busy machine is before it
    # fails.
    steps = await cluster.deploy('service "foreign" { image = "REG/foreign:v1"; port = 3000 }')
    step = steps[-1][1]
    assert "its executable is for another CPU architecture" in step.reason


@pytest.mark.slow
async def test_secret_is_stored_in_plaintext_only_by_containerd(cluster: EndToEndCluster) -> None:
    await _deploy_seed(cluster)
    data = Path(cluster.dev.data_dir)
    matches = subprocess.run(
        ["grep", "-rlF", "clear-text-7f3a", str(data)], capture_output=True, text=True, check=False
    ).stdout.split()
    assert all(path.startswith(str(data / "containerd")) for path in matches), matches
    async with cluster.client() as client:
        assert (await client.call(ShowSecret("db.url"))).value == SECRET
        assert SECRET not in str(await client.call(ListEvents()))
        with pytest.raises(RequestRejectedError, match="api"):
            await client.call(DeleteSecret("db.url"))


@pytest.mark.slow
async def test_oversized_manifest_or_missing_secret_is_rejected_without_changes(
    cluster: EndToEndCluster,
) -> None:
    async with cluster.client() as client:
        before = (await client.call(ShowStatus())).index
        with pytest.raises(RequestRejectedError) as huge:
            async for _ in client.deploy(
                {
                    "a.mill": SEED_MANIFEST.replace("REG", cluster.registry)
                    .replace("cpu = 0.5", "cpu = 900")
                    .replace("${secret(db.url)}", "x")
                }
            ):
                pass
        assert huge.value.status == 409
        assert "node-" in huge.value.what
        with pytest.raises(RequestRejectedError) as unknown:
            async for _ in client.deploy(
                {"a.mill": SEED_MANIFEST.replace("REG", cluster.registry)}
            ):
                pass
        assert unknown.value.status == 422
        assert "db.url" in str(unknown.value.problem.errors)
        assert (await client.call(ShowStatus())).index == before
