"""A volume that is marked as lost gets its newest backup, unless the user wants it empty."""

from __future__ import annotations

import pytest

from tests.releases.world import find_form
from tests.side_effects.migrating_apps import HEALTH, AppWorld

pytestmark = pytest.mark.stored_data

WIKI = f"""\
service "wiki" {{
  image = "registry.test/wiki:1"
  {HEALTH}
  volume "pages" {{ path = "/data"; size = "1Gi"; backup {{ verify = false }} }}
}}
"""


@pytest.mark.parametrize(
    ("way", "has_backup", "notes"),
    [
        ("--lost", True, ["saved"]),
        ("--lost --restore", True, ["saved"]),
        ("button", True, ["saved"]),
        ("--lost --empty", True, []),
        ("--lost", False, []),
        ("button", False, []),
    ],
)
def test_lost_volume_starts_with_its_newest_backup(
    apps: AppWorld, way: str, has_backup: bool, notes: list[str]
) -> None:
    apps.install(WIKI)
    if apps.state.volumes["pages"].node == "node-1":
        apps.run("mill volume move pages node-3")
    apps.add_note("saved")
    if has_backup:
        apps.mill("volume backup pages")
    apps.add_note("lost")
    node = apps.state.volumes["pages"].node
    apps.cluster.power_off(node)
    apps.wait_until(lambda: apps.state.nodes[node].status == "down")

    if way == "button":
        page = apps.admin.open_page("/volumes")
        assert ("with the newest backup" in page.text) == has_backup
        apps.admin.submit(find_form(page, "/volumes/pages/forget"), typed="pages")
    else:
        apps.mill(f"volume forget pages {way}")
    apps.wait_until(lambda: "wiki" in apps.list_running() and apps.state.volumes["pages"].node)
    assert apps.state.volumes["pages"].node != node
    assert apps.get_data().notes == notes
