"""A restore recognizes the values of a manifest that changed since the backup."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.backups.dump_origin import build_origin_tags, read_dump_origin
from reconciler.executor.agent.backups.restic import ResticSnapshot
from reconciler.executor.rpc import messages
from tests.executor.agent.backup_node import KEY, PASSWORD, PASSWORD_TEXT
from tests.executor.agent.helpers import INSTANCE

STORE = messages.ResticRepositoryConfig(store="/store", name="db", password=PASSWORD)


def build_env(values: dict[str, str]) -> tuple[messages.ContainerEnvVar, ...]:
    return tuple(
        messages.ContainerEnvVar(name, (messages.PlainTextValue(value),))
        for name, value in values.items()
    )


def find_changes(tags: tuple[str, ...], deployed_ms: int = 0, **settings: object) -> set[str]:
    trial = replace(INSTANCE, **settings)
    request = messages.VolumeRestoreRequest(
        term=1, job="b", place=STORE, into="db", trial=trial, deployed_ms=deployed_ms
    )
    snapshot = ResticSnapshot("1", "1", datetime.fromtimestamp(5, UTC), tags)
    origin = read_dump_origin(request, snapshot, KEY, "store")
    return {value.decode() for value in origin.changed_values}


@pytest.mark.parametrize(
    ("values", "changed"),
    [
        ({"A": "first", "B": "second"}, set()),
        ({"A": "first", "B": "new"}, {"new"}),
        ({"RENAMED": "first\n"}, set()),
        ({"A": "second"}, {"second"}),
    ],
)
def test_only_changed_values_are_found(values: dict[str, str], changed: set[str]) -> None:
    env = build_env({"A": "first", "B": "second"})
    backup = messages.VolumeBackupRequest(
        term=1, job="a", place=STORE, folder="db", line="", keep=1, env=env
    )
    tags = build_origin_tags(backup, KEY, "store")
    assert "first" not in str(tags)
    assert find_changes(tags, env=build_env(values)) == changed


@pytest.mark.parametrize(("deployed_ms", "has_changed"), [(4000, False), (6000, True), (0, True)])
def test_backup_without_digests_is_compared_with_the_last_deploy(
    deployed_ms: int, has_changed: bool
) -> None:
    url = messages.ContainerEnvVar("URL", (messages.PlainTextValue("app:"), PASSWORD))
    assert (PASSWORD_TEXT in find_changes((), deployed_ms, env=(url,))) is has_changed
