"""A service with `upgrade` returns to its new version, and keeps its way back."""

from __future__ import annotations

import pytest

from tests.side_effects.migrating_apps import HEALTH, WIKI, AppWorld, Data

pytestmark = pytest.mark.stored_data

FORUM = f'service "forum" {{ image = "registry.test/forum:1"; depends_on = ["wiki"]; {HEALTH} }}\n'
WAY_BACK = "mill rollback wiki --with-data"


@pytest.mark.parametrize("git", [False, True])
def test_return_takes_no_backup_and_the_named_way_back_works(apps: AppWorld, git: bool) -> None:
    apps.install(WIKI + FORUM, git=git)
    apps.add_note("before")
    apps.set_tag("2-broken", "forum")
    apps.bump("2", code=1)
    assert apps.get_tags() == {"wiki": "2", "forum": "1"}
    assert apps.list_backups() == ["1 before"]
    apps.add_note("after")
    apps.set_tag("1", "forum")
    assert WAY_BACK in apps.bump("1", code=1)
    assert apps.get_data() == Data({"wiki": 2}, ["before", "after"])
    apps.mill("rollback wiki --with-data --yes")
    apps.cluster.wait(60)
    assert (apps.get_tags()["wiki"], apps.get_data()) == ("1", Data({"wiki": 1}, ["before"]))


def test_alarm_after_the_service_has_failed_names_the_way_back(apps: AppWorld) -> None:
    apps.install(WIKI)
    assert WAY_BACK in apps.bump("2-crash", code=1)
    assert WAY_BACK in " ".join(apps.mill("alarms").split())
