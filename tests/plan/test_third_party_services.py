"""Which services count as someone else's, and which of their volumes precede an upgrade."""

from __future__ import annotations

import pytest

from reconciler.fsm.state import State
from reconciler.plan.data.third_party_services import has_implied_upgrades
from reconciler.plan.data.upgrades import list_upgrade_volumes
from tests.language.manifests import read_texts

DATA = 'volume "data" { path = "/data"; size = "1G" }'
MEDIA = 'volume "media" { path = "/media"; size = "1G"; read_only = true }'


@pytest.mark.parametrize(
    ("settings", "is_implied"),
    [
        (f'image = "gitea/gitea:1"; {DATA}', True),
        (f'image = "r.test/postgres:17"; registry_auth = "login"; {DATA}', True),
        (f'image = "r.test/shop:1"; registry_auth = "login"; {DATA}', False),
        (f'image = "images.mill/postgres:17"; {DATA}', False),
        (f"build {{ }}; {DATA}", False),
        (f'image = "gitea/gitea:1"; {DATA}; upgrade {{ }}', False),
        (f'image = "gitea/gitea:1"; {MEDIA}', False),
        ('image = "gitea/gitea:1"; volume "tmp" { path = "/t"; ephemeral = true }', False),
    ],
)
def test_only_someone_elses_image_with_its_own_data_has_implied_upgrades(
    settings: str, is_implied: bool
) -> None:
    (spec,) = read_texts(f'service "app" {{ {settings} }}').manifest.services
    assert has_implied_upgrades(spec) is is_implied


def test_read_only_volume_does_not_go_back_with_an_upgrade() -> None:
    (spec,) = read_texts(f'service "app" {{ image = "a:1"; {DATA}; {MEDIA} }}').manifest.services
    assert list_upgrade_volumes(State(), spec) == ("data",)
