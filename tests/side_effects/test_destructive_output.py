"""The whole output of the commands that delete or replace data, compared with `transcripts/`.

A user decides by this text, so one wrong word can lose data. After an intended change, run the
tests with `MILL_UPDATE_TRANSCRIPTS=1`, and review the diff.
"""

import os
import re
from pathlib import Path

import pytest

from tests.releases.cluster import ADMIN_TOKEN
from tests.releases.user import User
from tests.side_effects.migrating_apps import WATCHED_WIKI

pytestmark = pytest.mark.stored_data


def compare_transcript(world, name, *commands):
    text = ""
    for command in commands:
        result = User(world.cluster, "", ADMIN_TOKEN).run(f"mill {command}")
        text += f"$ mill {command}\n{result.text.rstrip()}\n[exit code {result.code}]\n\n"
        world.settle()
    text = re.sub(r"\d{4}-\d\d-\d\d[T ][\d:.]+Z?|\b(\d+(\.\d+)?[smhd])+\b", "TIME", text)
    # Numbered by their first use, so that a wrong ID still shows.
    ids = {}
    text = re.sub(
        r"\bd-\d+|\b[0-9a-f]{7,}\b",
        lambda match: ids.setdefault(match[0], f"ID{len(ids) + 1}"),
        text,
    )
    path = Path(__file__).with_name("transcripts") / f"{name}.txt"
    if os.environ.get("MILL_UPDATE_TRANSCRIPTS"):
        path.write_text(text)
    assert text == path.read_text()


def test_rollback_with_data_names_its_backup_and_its_losses(apps):
    apps.install(WATCHED_WIKI)
    apps.bump("2-broken", code=1)
    apps.bump("2")
    command = "rollback wiki --with-data --volume rows"
    _, second = re.findall(r"(--to d-\d+): made", apps.mill(f"{command} --dry-run"))
    compare_transcript(
        apps,
        "rollback-with-data",
        "rollback wiki --with-data",
        f"{command} {second}",
        f"{command} --yes",
        f"{command} --yes",
    )


def test_deletions_name_what_goes_and_what_stays(world):
    for command in ("volume store /backups", "volume backup data", "secret set spare value"):
        assert User(world.cluster, "", ADMIN_TOKEN).run(f"mill {command}").code == 0
    compare_transcript(
        world,
        "deletions",
        "volume restore data --yes",
        "volume delete data --yes",
        "secret delete api.key",
        "secret delete spare",
        "delete wiki-blog",
        "git remove staging --prune",
        "volume delete data-staging --yes",
        "images prune",
    )
