"""The plan warns of a `dump` that is known not to load, and of a command that hides errors."""

from __future__ import annotations

import json

import pytest

from reconciler.plan.backups.dump_warnings import warn_about_incomplete_dumps
from tests.cli.conftest import CliRunner, offline
from tests.language.manifests import read_texts

__all__ = ["offline"]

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


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        (["sh", "-c", "dump | gzip"], "A > FILE && B < FILE"),
        (["/bin/bash", "-ec", "dump|zstd"], "set -o pipefail;"),
        (["gosu", "db", "bash", "-c", "dump | gzip # set -o pipefail"], "set -o pipefail;"),
        (["bash", "-c", "set -o pipefail; su db -c 'dump | gzip'"], "A > FILE"),
        (["bash", "-c", "set -euo pipefail; dump | gzip"], ""),
        (["bash", "-o", "pipefail", "-c", "dump | gzip"], ""),
        (["bash", "-c", "-e", "dump | gzip"], "set -o pipefail;"),
        (["bash", "-co", "pipefail", "su db -c 'dump | gzip'"], "A > FILE"),
        (["sh", "-c", "dump > /tmp/a && gzip < /tmp/a || exit 1"], ""),
        (["sh", "-c", "case $A in a|b) dump -t 'a|b' \"c|d\" e\\|f;; esac"], ""),
        (["psql", "-c", "select 1 | 2"], ""),
    ],
)
def test_pipeline_without_pipefail_gets_a_remedy_for_its_shell(
    offline: CliRunner, command: list[str], remedy: str
) -> None:
    backup = f'backup {{ command = {json.dumps(command)}; restore_command = ["load"] }}'
    text = (
        f'service "db" {{ image = "db:1"; volume "db" {{ path = "/d"; size = "1Gi"; {backup} }} }}'
    )
    warnings = list(warn_about_incomplete_dumps(read_texts(text).require_valid().services))
    assert [remedy in warning for warning in warnings] == ([True] if remedy else [])
    result = offline("validate", str(offline.write("db.mill", text)))
    assert (result.code, result.err.splitlines()) == (0, [f"warning: {w}" for w in warnings])
