"""The plan warns of a `dump` that is known not to load."""

from __future__ import annotations

import pytest

from reconciler.plan.dump_warnings import warn_about_incomplete_dumps
from tests.language.manifests import read_texts

WAL = 'volume "wal" { path = "/wal"; size = "1Gi" }'


@pytest.mark.parametrize(
    ("image", "settings", "backup", "expected"),
    [
        ("mongo", 'command = ["--replSet", "rs0"]', 'dump = "mongodb"', "replica set"),
        ("mongo", 'command = ["--replSet", "rs0"]', "keep = 3", ""),
        ("mongo", 'file "/m.conf" { content = "replSetName: a" }', 'dump = "mongodb"', "replica"),
        ("mongo", 'file "/m.conf" { content = " #replSetName: a" }', 'dump = "mongodb"', ""),
        ("mongo", 'command = ["--auth"]', 'dump = "mongodb"', "cannot log in"),
        ("mysql", f'command = ["--innodb-undo-directory=/wal"]\n{WAL}', 'dump = "mysql"', "/wal"),
        ("a", f'env {{ POSTGRES_INITDB_WALDIR = "/wal/a" }}\n{WAL}', 'dump = "postgres"', "/wal"),
        ("postgres", WAL, 'dump = "postgres"', ""),
        ("timescale/timescaledb", "", 'dump = "postgres"', "same version"),
        ("postgres", "", 'dump = "postgres"; restore_command = ["psql"]', "`check`"),
    ],
)
def test_dump_that_may_not_load_is_named(
    image: str, settings: str, backup: str, expected: str
) -> None:
    text = f"""service "db" {{
      image = "{image}:1"
      {settings}
      volume "db" {{ path = "/data"; size = "1Gi"; backup {{ {backup} }} }}
    }}"""
    warnings = list(warn_about_incomplete_dumps(read_texts(text).require_valid().services))
    assert [expected in warning for warning in warnings] == ([True] if expected else [])
