"""A secret's value that was set by hand and rolled back stays out until a restart applies it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.plan.rejected_secrets import choose_secret_versions
from reconciler.plan.watch.planner import WATCH_DEFAULTS_FORMAT
from tests.side_effects.outside import Registry, running_cluster
from tests.side_effects.world import REPOSITORY, World

pytestmark = pytest.mark.slow

KEY = 'env { KEY = "${secret(pay.key)}" }'
SHOP = f"""\
service "web" {{ image = "registry.test/app:1"; QUICK; {KEY} }}
service "worker" {{ image = "registry.test/app:1"; QUICK; {KEY} }}
task "bill" {{ image = "registry.test/app:1"; {KEY} }}
task "migrate" {{ image = "registry.test/app:1"; run = "before"; {KEY} }}
"""
GOOD, WRONG, CORRECTED = 1, 2, 3


class Shop(World):
    way = "manual"

    @property
    def state(self) -> State:
        return self.cluster.processes[self.cluster.log.leader].node.ledger.state

    def release_tag(self, tag: int, manifest: str = SHOP) -> None:
        self.write({"shop/app.mill": manifest.replace("app:1", f"app:{tag}")})
        if self.way == "manual":
            self.run("mill deploy --prune")
            return
        commit = self.push(f"Release {tag}")
        if "prod" not in self.state.sources:
            self.run(f"mill git add prod {REPOSITORY} --path shop")
        self.run("mill git sync prod", f"mill git wait prod --commit {commit}")

    def list_versions(self) -> dict[str, int]:
        """Return the key's version in each service, and in the last run of each task."""
        self.run("mill spawn bill")
        state = self.state
        users = {name: state.live_revision(name) for name in state.services}
        users |= {run.service: run for run in state.runs.values()}
        return {name: user.secrets[0].version for name, user in users.items() if user}


@pytest.fixture(params=["manual", "git"])
def shop(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Shop]:
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        shop = Shop(cluster, registry)
        shop.way = request.param
        shop.admin.read("mill secret set pay.key good")
        shop.release_tag(1)
        shop.run("mill secret set pay.key wrong")
        yield shop


def test_rolled_back_value_reaches_no_deploy_rollback_or_task_until_a_restart(shop: Shop) -> None:
    output = shop.run("mill restart web", "mill rollback web")
    assert "apply the latest" not in output + shop.run("mill status", may_fail=True)
    assert set(shop.list_versions().values()) == {GOOD}
    for tag in (2, 3):
        shop.release_tag(tag)
        assert set(shop.list_versions().values()) == {GOOD}
    shop.run("mill rollback web")
    assert set(shop.list_versions().values()) == {GOOD}
    without_history = replace(shop.state, deploys={})
    (pin,) = choose_secret_versions(shop.state.live_spec("web"), without_history)
    assert pin.version == GOOD
    assert shop.state.format <= WATCH_DEFAULTS_FORMAT  # a watch has reopened

    assert shop.admin.read("mill secret get pay.key").strip() == "wrong"
    shop.run("mill restart web")
    assert shop.list_versions() == {"web": WRONG, "worker": GOOD, "bill": WRONG, "migrate": GOOD}
    shop.release_tag(4)
    assert set(shop.list_versions().values()) == {WRONG}


def test_only_the_rolled_back_service_avoids_a_value_that_another_one_runs(shop: Shop) -> None:
    shop.run("mill restart web worker", "mill rollback web")
    shop.release_tag(2)
    assert shop.list_versions() == {"web": GOOD, "worker": WRONG, "bill": WRONG, "migrate": WRONG}


def test_renamed_service_keeps_the_earlier_value_until_a_newer_one_is_set(shop: Shop) -> None:
    shop.run("mill restart web", "mill rollback web")
    renamed = SHOP.replace('"web"', '"site"')
    for tag in (2, 3):
        shop.release_tag(tag, renamed)
        assert set(shop.list_versions().values()) == {GOOD}
    shop.run("mill secret set pay.key corrected")
    shop.release_tag(4, renamed)
    assert set(shop.list_versions().values()) == {CORRECTED}
