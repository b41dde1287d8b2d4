"""Commands that are refused after they contact the cluster leave its state unchanged."""

from __future__ import annotations

import shlex
import subprocess

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import HOSTED_URL_SCHEME, Source
from tests.api.admission_cluster import MODULE_EVENT_LOOP, admission_cluster, parser_pool
from tests.api.preview_shop import IMAGE, Shop, shop
from tests.cli.conftest import CliRunner

__all__ = ["admission_cluster", "parser_pool", "shop"]

pytestmark = MODULE_EVENT_LOOP

NAMES = [f"n{number}" for number in range(65)]
BLOG = f"""
service "blog" {{ {IMAGE}; follow = "*" }}
task "report" {{ {IMAGE}; schedule = "0 3 * * *" }}
"""


@pytest.fixture
def mill(offline: CliRunner, shop: Shop) -> CliRunner:
    offline.address = shop.cluster.cluster.nodes[0].url
    return offline


async def add_blog(shop: Shop) -> None:
    """Deploy `BLOG` from a source that has a forge and no previews."""
    await shop.cluster.set_secret("token")
    forge = {"secret_ref": "token", "kind": "gitea"}
    source = {"name": "blog", "url": "https://git.test/team/blog.git", "forge": forge}
    (await shop.api.post("/v1/sources", json=source)).raise_for_status()
    await shop.deploy("blog", BLOG)


async def assert_refused(mill: CliRunner, shop: Shop, messages: dict[str, str]) -> None:
    before = shop.ledger.state
    unexpected = []
    for line, message in messages.items():
        result = await mill.run_async(*shlex.split(line), stdin=b"ada:hunter2")
        if result.code == 0 or message not in result.err:
            unexpected.append(f"{line[:80]}: {result}")
    assert not unexpected, "\n".join(unexpected)
    assert replace(shop.ledger.state, index=before.index) == before


@pytest.mark.slow
async def test_gate_that_cannot_work_is_not_set(mill: CliRunner, shop: Shop) -> None:
    await add_blog(shop)
    await shop.ledger.propose_command(c.PutSource(Source(name="local", url="dir:///srv/app")))
    messages = {
        "git gate shop-v2 --approval": "cannot set gates on shop-v2: it is a preview",
        "git gate blog --after shop-v2": "after shop-v2: it is a preview",
        "git gate blog --after local": "deploys a directory",
        "git gate blog --after shop --after-requests 1000001": "invalid number of requests",
        "git gate blog --checks test": "blog uses `follow`",
        f"git gate blog --checks {','.join(NAMES[:21])}": "cannot require 21 checks",
        f"git gate blog --checks {'a' * 256}": "invalid check name",
        f"git gate blog --approvers {','.join(NAMES[:51])}": "cannot name 51 approvers",
        f"git gate blog --approvers {'a' * 256}": "invalid approver",
        f"git gate blog --window '{';'.join(['* 9 * * *'] * 21)}'": "21 deploy windows",
        "git gate blog --window '* 9 * * *' --timezone localtime": "must be a time zone",
    }
    await assert_refused(mill, shop, messages)


@pytest.mark.slow
async def test_invalid_setting_is_not_stored(mill: CliRunner, shop: Shop) -> None:
    await add_blog(shop)
    await shop.cluster.set_secret("git.shop.webhook")
    sign_on = f"ui set --issuer {mill.address} --client-id"
    mirrors = ",".join(f"https://{name}.test" for name in NAMES)
    mill.write("hosts", "a" * 16_385)
    messages = {
        "secret assign git.shop.webhook blog": "it is an internal key",
        "secret assign token shop-v2": "previews never decrypt secrets",
        "secret set login --registry r.test/team": "invalid registry host",
        "ui set --host a_b": "invalid host name for the web UI",
        "ui set --host 192.0.2.1": "invalid host name for the web UI",
        f"{sign_on} 'a b' --admin ops": "invalid OIDC client",
        f"{sign_on} mill --admin ops --secret missing": "secret missing not found",
        f"{sign_on} mill --admin {'a' * 5000}": "invalid single sign-on role mapping",
        "folder set media /mnt/media --nodes node-1 --for Web": "invalid service or task name",
        "folder set media /mnt/media --nodes node-1 --for ,": "a folder needs between 1 and",
        f"registry set r.test --mirrors {mirrors}": "URLs, got 65",
        "alarms silence service:web --for 31d": "invalid duration",
        "alarms silence web,api --for 1h": "invalid alarm name",
        "git add new git@git.test:a/b.git --known-hosts hosts": "known_hosts is too long",
        "git previews blog --branches none": "a preview host is required",
        f"git suspend blog --reason {'a' * 5000}": "the reason is too long",
        f"tasks report --pause --reason {'a' * 5000}": "the reason is too long",
        "tasks job --pause": "it has no schedule",
    }
    await assert_refused(mill, shop, messages)


async def test_command_that_does_not_apply_to_its_target_is_refused(
    mill: CliRunner, shop: Shop
) -> None:
    await add_blog(shop)
    await shop.deploy("manual", f'service "tool" {{ {IMAGE} }}')
    for name in ("one", "two"):
        await shop.ledger.propose_command(
            c.PutSource(Source(name=name, url=HOSTED_URL_SCHEME + name))
        )
    git = "git -c user.name=ada -c user.email=ada@a.test"
    for arguments in ("init -q", "commit -q --allow-empty -m first"):
        subprocess.run(f"{git} {arguments}".split(), check=True)
    messages = {
        "bisect tool -- true": "not deployed from a git source",
        "bisect web-v2 -- true": "belongs to a preview",
        "bisect blog -- true": "source blog has none",
        "bisect web --good HEAD --bad HEAD -- true": "the good commit must be older",
        "bisect web -- true": "in a clone of the repository, after git fetch",
        "git remote blog": "uses an external repository",
        "git remote": "hosts several repositories",
        "logs job": "has not run yet",
        "forward tool": "reports no port",
        "exec --node node-1 missing true": "service missing not found",
    }
    await assert_refused(mill, shop, messages)
    response = await shop.api.get("/v1/logs?project=shop&name=web")
    assert "project cannot be combined with name" in response.json()["detail"]
