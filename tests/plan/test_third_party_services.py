"""Which images count as someone else's, and which apps leave their `depends_on` alone."""

from __future__ import annotations

import pytest

from reconciler.fsm.state import State
from reconciler.plan.data.changeable_data import find_changeable_data
from reconciler.plan.data.third_party_services import runs_third_party_image
from tests.language.manifests import read_texts


@pytest.mark.parametrize(
    ("settings", "is_third_party"),
    [
        ('image = "gitea/gitea:1"', True),
        ('image = "r.test/postgres:17"; registry_auth = "login"', True),
        ('image = "r.test/shop:1"; registry_auth = "login"', False),
        ('image = "images.mill/postgres:17"', False),
        ("build { }", False),
    ],
)
def test_built_pushed_and_private_images_are_the_teams(settings: str, is_third_party: bool) -> None:
    (spec,) = read_texts(f'service "app" {{ {settings} }}').manifest.services
    assert runs_third_party_image(spec) is is_third_party


@pytest.mark.parametrize(
    ("settings", "databases"),
    [
        ('image = "miniflux/miniflux:2"', ("db",)),
        ('image = "grafana/grafana:12"; env { GF_DATABASE_HOST = "db" }', ("db",)),
        ('image = "grafana/grafana:12"', ()),
        ('image = "postgres:17"', ()),
    ],
)
def test_replica_and_app_with_a_built_in_database_change_no_other_database(
    settings: str, databases: tuple[str, ...]
) -> None:
    text = f'service "app" {{ {settings}; depends_on = ["db"] }}\n'
    specs = read_texts(text + 'service "db" { image = "postgres:17" }').manifest.services
    assert find_changeable_data(State(), specs[0], specs).databases == databases
