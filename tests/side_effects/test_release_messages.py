"""A receiver that asks for releases gets one message for each, and no other receiver gets any."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.fsm.codec import decode_log_entry
from tests.releases.forge import FORGE_URL
from tests.side_effects.outside import Registry, running_cluster
from tests.side_effects.world import REPOSITORY, World
from tests.upgrade.versions import WAY_BACK_FORMAT

MANIFEST = """variables { mode = "a" }
service "web" { image = "registry.test/app:1"; env { MODE = var.mode; POOL = "1" }; QUICK }
"""
RECEIVERS = """alarm "team" { slack = "chat" }
alarm "news" { slack = "chat"; only = ["soon", "deploy", "source"] }
"""


def take_messages(shop: World, *commands: str) -> list[str]:
    shop.run(*commands)
    shop.cluster.wait(12)
    messages = list(shop.cluster.forge.notifications)
    shop.cluster.forge.notifications.clear()
    return messages


@pytest.mark.slow
def test_each_commit_and_hotfix_is_announced_once(tmp_path: Path) -> None:
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        shop = World(cluster, registry)
        shop.write({"shop/app.mill": MANIFEST, "alarm.mill": RECEIVERS})
        shop.push("Add the shop")
        shop.run(f"mill secret set chat {FORGE_URL}/chat", "mill deploy ../alarm.mill")
        assert not take_messages(shop, f"mill git add prod {REPOSITORY} --path shop")
        shop.edit("alarm.mill", '"soon", "deploy", "source"', '"release"')
        assert not take_messages(shop, "mill deploy ../alarm.mill"), "there is no backlog"

        shop.edit("shop/app.mill", '"1"', '"2"')
        commit = shop.push("Raise the pool")[:7]
        (message,) = take_messages(shop, "mill git sync prod")
        assert f'prod: {commit} "Raise the pool" by Committer went live\n' in message
        assert message.count("Raise the pool") == 1
        assert not take_messages(shop, "mill restart web", "mill git set prod --var mode=b")
        shop.write({"README.md": "The shop"})
        shop.push("Describe the shop")
        assert len(take_messages(shop, "mill git sync prod")) == 1

        shop.edit("shop/app.mill", '"2"', '"3"')
        shop.git("commit", "-qam", "Fix the pool")
        shop.run("mill deploy --yes", user=shop.create_user("ada"))
        cluster.loop.run(cluster.kill_leader(0))
        (message,) = take_messages(shop)
        assert "prod: hotfix d-" in message
        assert '"Fix the pool: web (env.POOL)" by ada went live' in message
        for entry in cluster.log.entries:
            assert decode_log_entry(entry).command.needs <= WAY_BACK_FORMAT
        assert not take_messages(shop, "mill deploy --hold")

        shop.push("Merge the fix")
        (message,) = take_messages(shop, "mill git sync prod")
        assert "Merge the fix" in message
        shop.edit("shop/app.mill", '"3"', '"4"')
        assert not take_messages(shop, "mill alarms silence release --for 10s", "mill deploy")
