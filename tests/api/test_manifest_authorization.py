"""Tests for which images, volumes, hosts, ports, networks and secrets a caller's manifest may
reference.
"""

from __future__ import annotations

import re
from typing import Any

import httpx
import pytest
from msgspec.structs import replace

from reconciler.executor.builds.buildkit import BaseImageResolver
from reconciler.executor.builds.sandbox import BuildError
from reconciler.executor.leader.admission.authorization import (
    NO_REGISTRIES,
    base_image_registries_for_secret,
)
from reconciler.executor.requests import DeployRequest
from reconciler.executor.storage.image_push import ImageCatalog
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, Preview, Source, Token
from reconciler.language.source_text_and_errors import InvalidManifestError
from tests.api.admission_cluster import (
    MODULE_EVENT_LOOP,
    TEXT_HEADERS,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)

__all__ = ["admission_cluster", "parser_pool"]
pytestmark = MODULE_EVENT_LOOP

OTHER_SERVICE_MANIFEST = """service "yours" {
  image = "r.test/yours:1"
  port = 80
  registry_auth = "ghcr"
  network = "inner"
  env { DB = "${secret(db.url)}" }
  route "yours.example.com" { auth = "logins" }
  listen "tcp" { port = 5432 }
  volume "yours-files" {
    path = "/files"
    size = "1G"
    shared = true
  }
}
"""


def make_own_manifest(*lines: str, version: int = 1) -> str:
    """Return a manifest for the service `mine`. Each extra line is added, or replaces the default
    line with the same key.
    """
    defaults = (
        f'image = "r.test/mine:{version}"',
        "port = 80",
        'env { KEY = "${secret(mine.key)}" }',
        'route "mine.example.com" {}',
        'volume "mine-files" {\n path = "/f"\n size = "1G"\n }',
    )
    lines_by_key = {re.split(" [={]", line)[0]: line for line in (*defaults, *lines)}
    return 'service "mine" {\n ' + "\n ".join(lines_by_key.values()) + "\n}\n"


async def post_manifest(api: httpx.AsyncClient, text: str, call: str = "plan") -> httpx.Response:
    return await api.post(f"/v1/{call}", content=text, headers=TEXT_HEADERS)


async def deploy_both_services(admits: AdmissionCluster) -> httpx.AsyncClient:
    """Deploy `yours` and `mine`, and return a client whose token is limited to `mine`."""
    for name in ("db.url", "ghcr", "mine.key"):
        await admits.set_secret(name)
    await admits.set_secret("logins", "joe:password")
    response = await admits.deploy(OTHER_SERVICE_MANIFEST + make_own_manifest())
    assert response.status_code == 202, response.text
    admits.registry_requests.clear()
    return await admits.client_with_token(role="deploy", services=["mine"])


@pytest.mark.slow
async def test_plan_with_read_token_sends_no_secret_to_a_registry(
    admission_cluster: AdmissionCluster,
) -> None:
    await admission_cluster.set_secret("db.url")
    text = 'service "x" { image = "127.0.0.1:9/a:1"; registry_auth = "db.url" }'
    response = await post_manifest(await admission_cluster.client_with_token(role="read"), text)
    assert response.status_code == 200, response.text
    await post_manifest(
        await admission_cluster.client_with_token(role="read"),
        text.replace("a:1", "b:1"),
        "rehearse",
    )
    assert admission_cluster.registry_requests == [
        ("127.0.0.1:9/a:1", None),
        ("127.0.0.1:9/b:1", None),
    ]
    assert (await post_manifest(admission_cluster.api, text)).status_code == 200
    assert admission_cluster.registry_requests[2:] == [("127.0.0.1:9/a:1", "value")]


VOLUME_ATTRIBUTES = 'path = "/a"\n size = "1G"'
FORBIDDEN_REFERENCES = [
    (
        "the volume yours-files",
        f'volume "yours-files" {{\n {VOLUME_ATTRIBUTES}\n shared = true\n }}',
    ),
    ("the volume other", f'volume "other" {{\n {VOLUME_ATTRIBUTES}\n }}'),
    ("the host yours.example.com/login", 'route "yours.example.com" { path = "/login" }'),
    ("the host new.example.com/", 'route "new.example.com" {}'),
    ("the port tcp:5433", 'listen "tcp" { port = 5433 }'),
    ("the network inner", 'network = "inner"'),
    ("the secret db.url", 'env { X = "${secret(db.url)}" }'),
    ("the secret db.url", 'file "/a" { content = "${secret(db.url)}" }'),
    ("the secret logins", 'route "mine.example.com" { auth = "logins" }'),
    ("the secret ghcr", 'registry_auth = "ghcr"'),
    (
        "the secret ghcr",
        f'volume "mine-files" {{\n {VOLUME_ATTRIBUTES}\n backup {{\n to = "s3:https://s.test/x"'
        '\n secret = "ghcr"\n }\n }',
    ),
    ("the service yours", 'route "mine.example.com" {\n split { yours = 10 }\n }'),
    ("the image r.test/yours:1", 'image = "r.test/yours:1"'),
]


@pytest.mark.slow
async def test_scoped_token_can_only_reference_resources_of_its_service(
    admission_cluster: AdmissionCluster, subtests: pytest.Subtests
) -> None:
    client = await deploy_both_services(admission_cluster)
    for resource, line in FORBIDDEN_REFERENCES:
        text = make_own_manifest(line)
        with subtests.test(what=resource, line=line):
            for path in ("plan", "rehearse", "deploy?detach=true"):
                response = await client.post(f"/v1/{path}", content=text, headers=TEXT_HEADERS)
                assert response.status_code == 403, response.text
                (problem,) = response.json()["errors"]
                assert problem["message"].startswith(
                    f"this token is not allowed to use {resource}:"
                )
                assert "the token is limited to mine" in problem["hint"]
            assert admission_cluster.registry_requests == []


async def test_scoped_token_cannot_cancel_a_deploy_of_another_task(
    admission_cluster: AdmissionCluster,
) -> None:
    client = await deploy_both_services(admission_cluster)
    accepted = await admission_cluster.api.post(
        "/v1/deploy?detach=true",
        headers=TEXT_HEADERS,
        content='task "yours-job" { image = "r.test/yours:1"; run = "before" }',
    )
    assert accepted.status_code == 202, accepted.text
    cancel = f"/v1/deploys/{accepted.json()['id']}/cancel"
    rejected = await client.post(cancel)
    assert (rejected.status_code, rejected.json()["detail"]) == (
        403,
        "this token has no access to yours-job",
    )
    assert (await admission_cluster.api.post(cancel)).status_code == 202


async def test_scoped_token_can_reuse_its_own_host_and_secret(
    admission_cluster: AdmissionCluster,
) -> None:
    client = await deploy_both_services(admission_cluster)
    text = make_own_manifest(
        'route "mine.example.com" { path = "/api" }',
        'file "/key" { content = "${secret(mine.key)}" }',
        version=2,
    )
    response = await admission_cluster.deploy(text, by=client)
    assert response.status_code == 202, response.text
    assert set(admission_cluster.registry_requests) == {("r.test/mine:2", None)}


async def test_scoped_source_cannot_reference_resources_of_other_services(
    admission_cluster: AdmissionCluster,
) -> None:
    await deploy_both_services(admission_cluster)
    node = admission_cluster.cluster.nodes[0]
    await node.ledger.propose_command(
        c.PutSource(Source(name="shop", url="/repo", services=("mine*",)))
    )
    deploys = node.server.api.server_context.backend.deploys

    def make_request(text: str) -> DeployRequest:
        return DeployRequest(
            files={"a.mill": text.encode()},
            owner="shop",
            origin=DeployTrigger(kind="git", source="shop", commit="a" * 40),
        )

    for resource, line in (FORBIDDEN_REFERENCES[0], *FORBIDDEN_REFERENCES[5:8]):
        with pytest.raises(InvalidManifestError, match=f"{resource}, which belongs to yours"):
            await deploys.plan(make_request(make_own_manifest(line)))
    await admission_cluster.set_secret("fresh")
    assert await deploys.plan(
        make_request(
            make_own_manifest('env { X = "${secret(fresh)}" }', FORBIDDEN_REFERENCES[1][1])
        )
    )


async def test_scoped_token_can_only_use_cluster_images_of_its_services(
    admission_cluster: AdmissionCluster,
) -> None:
    client = await deploy_both_services(admission_cluster)
    ledger, digests = admission_cluster.cluster.nodes[0].ledger, {}
    for name, digit in (("mine", "1"), ("yours", "2")):
        digests[name] = f"sha256:{digit * 64}"
        await ledger.propose_command(
            c.PushImage(
                repository=name,
                tag="v1",
                digest=digests[name],
                size_bytes=1,
                nodes=("node-1",),
                by="t-admin",
            )
        )
    for image, status in (
        ("images.mill/mine:v1", 200),
        (f"images.mill/mine@{digests['mine']}", 200),
        ("images.mill/yours:v1", 403),
        (f"images.mill/mine@{digests['yours']}", 403),
        (f"r.test/any@{digests['yours']}", 403),
        ("r.test/any:1", 200),
    ):
        text = make_own_manifest().replace("r.test/mine:1", image)
        assert (await post_manifest(client, text)).status_code == status, image


async def test_secret_is_only_sent_to_registries_approved_by_an_admin(
    admission_cluster: AdmissionCluster,
) -> None:
    for name in ("ghcr", "old"):
        await admission_cluster.set_secret(name)

    def text(name: str, host: str, secret: str = "ghcr") -> str:
        return f'service "{name}" {{\n image = "{host}/{name}:1"\n registry_auth = "{secret}"\n}}'

    team = await admission_cluster.client_with_token(role="deploy")
    rejected = await admission_cluster.deploy(text("web", "ghcr.io"), by=team)
    assert (rejected.status_code, admission_cluster.registry_requests) == (403, [])
    (problem,) = rejected.json()["errors"]
    assert (problem["line"], problem["hint"]) == (
        3,
        "ask an admin to run: mill secret set ghcr --registry ghcr.io",
    )
    bound = await admission_cluster.api.put("/v1/secrets/ghcr", json={"registries": ["ghcr.io"]})
    assert bound.status_code == 200, bound.text
    assert (await admission_cluster.deploy(text("web", "ghcr.io"), by=team)).status_code == 202
    assert (await post_manifest(team, text("web", "evil.test"))).status_code == 403
    # An admin's deploy also binds the secret to the registry, and the binding outlives the service.
    assert (await admission_cluster.deploy(text("api", "r.test", "old"))).status_code == 202
    assert (await post_manifest(team, text("other", "r.test", "old"))).status_code == 200
    removal = await admission_cluster.api.delete("/v1/services/api?detach=true")
    await admission_cluster.finish_deploy(removal.json()["id"])
    rows = {
        row["name"]: row.get("registries")
        for row in (await admission_cluster.api.get("/v1/secrets")).json()["secrets"]
    }
    assert rows == {"ghcr": ["ghcr.io"], "old": ["r.test"]}
    assert (await admission_cluster.api.get("/v1/secrets/ghcr")).json()["value"] == "value"


async def test_manifest_cannot_reference_internal_keys(admission_cluster: AdmissionCluster) -> None:
    ledger = admission_cluster.cluster.nodes[0].ledger
    for name, ref in (("prod", ""), ("shop", "git.shop.key")):
        await ledger.propose_command(
            c.PutSource(Source(name=name, url="git@g.test:a/b", secret_ref=ref))
        )
        for kind in ("key", "webhook"):
            await admission_cluster.set_secret(f"git.{name}.{kind}")
    await admission_cluster.set_secret("git.token")
    listed = (await admission_cluster.api.get("/v1/secrets")).json()["secrets"]
    assert [row["name"] for row in listed] == ["git.shop.key", "git.token"]
    for line, status in (
        ('env { X = "${secret(git.prod.key)}" }', 422),
        ('file "/a" { content = "${secret(git.prod.webhook)}" }', 422),
        ('registry_auth = "git.shop.webhook"', 422),
        ('route "a.test" { tls_secret = "git.prod" }', 422),
        ('env { X = "${secret(git.shop.key)} ${secret(git.token)}" }', 200),
    ):
        text = f'service "x" {{\n image = "r.test/x:1"\n port = 80\n {line}\n}}'
        response = await post_manifest(admission_cluster.api, text)
        assert response.status_code == status, response.text
        assert status == 200 or "an internal key" in response.json()["detail"]


async def test_only_admin_builds_may_send_credentials_to_a_new_registry(
    admission_cluster: AdmissionCluster,
) -> None:
    """A Dockerfile's FROM line can name any registry, including an attacker's."""
    await deploy_both_services(admission_cluster)
    ledger = admission_cluster.cluster.nodes[0].ledger
    await ledger.propose_command(c.BindSecretToRegistries("ghcr", ("ghcr.io",)))
    for name, services in (("ours", ()), ("theirs", ("web-*",))):
        await ledger.propose_command(c.PutSource(Source(name=name, url="/repo", services=services)))
    state = ledger.state
    admin = next(token_id for token_id, token in state.tokens.items() if token.role == "admin")
    bound = next(token_id for token_id, token in state.tokens.items() if token.services)
    for origin, anywhere in (
        (DeployTrigger(token=admin), True),
        (DeployTrigger(token=bound), False),
        (DeployTrigger(), False),
        (DeployTrigger(kind="git", source="ours"), True),
        (DeployTrigger(kind="git", source="theirs"), False),
    ):
        allowed_registries = base_image_registries_for_secret(state, "ghcr", origin)
        assert (allowed_registries == ()) == anywhere
        assert anywhere or "ghcr.io" in allowed_registries
    state = replace(state, preview_sources={"ours": Preview(parent_source="a", ref="b", slug="b")})
    origin = DeployTrigger(kind="git", source="ours")
    assert base_image_registries_for_secret(state, "ghcr", origin) == ("ghcr.io", "r.test")


async def test_unbound_registry_secret_is_unusable_by_callers_who_cannot_read_it(
    admission_cluster: AdmissionCluster,
) -> None:
    """After an upgrade, a secret has no recorded registries until it is used, and a Dockerfile can
    name any registry.
    """
    await deploy_both_services(admission_cluster)
    ledger = admission_cluster.cluster.nodes[0].ledger
    await ledger.propose_command(c.SetSecret("old", b"0" * 12, b"x"))
    for name, services in (("ours", ()), ("theirs", ("web-*",))):
        await ledger.propose_command(c.PutSource(Source(name=name, url="/repo", services=services)))
    await ledger.propose_command(c.CreateToken(Token(id="ci", sha256="0" * 64, role="deploy")))
    await ledger.propose_command(
        c.CreateToken(Token(id="blind", sha256="1" * 64, role="deploy", without=("secrets",)))
    )
    state = ledger.state
    bound = next(token_id for token_id, token in state.tokens.items() if token.services)
    for origin, allowed_registries in (
        (DeployTrigger(token="ci"), ()),
        (DeployTrigger(kind="git", source="ours"), ()),
        (DeployTrigger(token="blind"), NO_REGISTRIES),
        (DeployTrigger(token=bound), NO_REGISTRIES),
        (DeployTrigger(), NO_REGISTRIES),
        (DeployTrigger(kind="git", source="theirs"), NO_REGISTRIES),
    ):
        assert (origin, base_image_registries_for_secret(state, "old", origin)) == (
            origin,
            allowed_registries,
        )
    await ledger.propose_command(c.BindSecretToRegistries("old", ("r.test",)))
    assert base_image_registries_for_secret(ledger.state, "old", DeployTrigger(token="ci")) == (
        "r.test",
    )
    assert base_image_registries_for_secret(ledger.state, "", DeployTrigger(token=bound)) == ()


async def test_scoped_token_cannot_build_from_an_image_of_another_service(
    admission_cluster: AdmissionCluster,
) -> None:
    """Base images are named in the Dockerfile, so the building node has to check them."""
    unused: Any = None
    cluster_images = ImageCatalog(
        admission_cluster.cluster.nodes[0].ledger, admission_cluster.resolve, unused
    )
    bases = BaseImageResolver(
        unused, "", cluster_images, unused, None, print, allowed_services=("mine",)
    )
    with pytest.raises(BuildError, match="has no access to the image"):
        await bases.resolve("images.mill/yours:v1")
    with pytest.raises(BuildError, match="image mine:v1 not found"):
        await bases.resolve("images.mill/mine:v1")


async def test_web_ui_does_not_take_the_host_of_a_service(
    admission_cluster: AdmissionCluster,
) -> None:
    await deploy_both_services(admission_cluster)
    cluster = admission_cluster.cluster
    ledger = cluster.nodes[0].ledger
    host = ledger.state.live_spec("yours").routes[0].host
    response = await cluster.client().put("/v1/pages", json={"host": host.upper()})
    assert (response.status_code, ledger.state.ui_settings.host) == (409, "")
    assert "is already routed to" in response.text
    response = await cluster.client().put("/v1/pages", json={"host": "ui.test"})
    assert (response.status_code, ledger.state.ui_settings.host) == (200, "ui.test")
