"""`mill volume restore --from` lets no worker or schedule run on another stack's data."""

from __future__ import annotations

import pytest

from tests.side_effects.migrating_apps import HEALTH, AppWorld
from tests.side_effects.world import REPOSITORY

pytestmark = pytest.mark.stored_data

SHOP = f"""\
variables {{ name = "shop" }}
project = var.name
service "db" {{
  image = "registry.test/db:1"
  port  = 5432
  {HEALTH}
  volume "data" {{ path = "/data"; size = "1Gi"; backup {{ verify = false }} }}
  volume "spare" {{ path = "/spare"; size = "1Gi"; backup {{ verify = false }} }}
}}
service "worker" {{ image = "registry.test/shop:1"; {HEALTH} }}
service "web" {{ image = "registry.test/shop:1"; port = 80; {HEALTH} }}
task "migrate" {{ image = "registry.test/shop:1"; run = "before" }}
task "report" {{ image = "registry.test/shop:1"; schedule = "0 3 * * *" }}
"""
WARNING = "will work on the copied data"


def find_warning(output: str) -> str:
    return next((line for line in output.splitlines() if WARNING in line), "")


@pytest.mark.parametrize(
    ("suffix", "option"), [("shop-staging", "--environment staging"), ("copy", "--var name=copy")]
)
def test_restore_from_another_stack_is_refused_while_a_worker_or_schedule_is_active(
    apps: AppWorld, suffix: str, option: str
) -> None:
    apps.install(SHOP, git=True)
    apps.run(f"mill git add second {REPOSITORY} --path shop {option}", "mill git wait second")
    apps.get_data("data-shop").notes.append("order")
    apps.mill("volume backup data-shop")
    restore = f"volume restore data-{suffix} --from data-shop --yes"

    stops = [f"mill tasks report-{suffix} --pause", f"mill scale worker-{suffix}=0"]
    assert " && ".join(stops) in apps.mill(restore, 6)
    assert "another volume" in apps.mill(f"{restore} --allow-unsafe data-shop", 2)
    assert apps.get_data(f"data-{suffix}").notes == []
    apps.mill(f"{restore} --allow-unsafe data-{suffix}")
    assert apps.get_data(f"data-{suffix}").notes == ["order"]

    for stop in stops:
        assert stop in apps.mill(restore, 6)
        apps.run(stop)
    assert f": web-{suffix}." in find_warning(apps.mill(restore))


def test_restore_within_one_stack_has_no_such_warning(apps: AppWorld) -> None:
    apps.install(SHOP)
    apps.mill("volume backup data-shop")
    assert not find_warning(apps.mill("volume restore spare-shop --from data-shop --yes"))
    assert "cannot restore" in apps.mill("volume restore spare-shop --from typo --yes", 5)
