"""Importing placement constraints and existing host directories."""

from __future__ import annotations

import pytest

from reconciler.language.spec import HostFolderMount
from tests.importers.helpers import import_service, import_specs, run_import


@pytest.mark.parametrize(
    ("constraints", "nodes", "comment"),
    [
        ("node.hostname == NAS", ("nas",), "mill label NODE nas"),
        ("node.labels.gpu==true, node.labels.disk == ssd", ("disk-ssd.gpu",), "NODE disk-ssd.gpu"),
        ("node.labels.gpu != true", (), "`node.labels.gpu != true` is not converted"),
    ],
)
def test_constraints_become_one_label(
    constraints: str, nodes: tuple[str, ...], comment: str
) -> None:
    text = (
        f"services: {{web: {{image: a, deploy: {{placement: {{constraints: [{constraints}]}}}}}}}}"
    )
    assert import_service(text).nodes == nodes
    assert comment in run_import(text).text


def test_library_becomes_a_folder_and_other_directories_become_volumes() -> None:
    text = """
    services:
      player: {image: a, volumes: ["/mnt/nas/My Films/:/films:ro", "/srv/player:/config"]}
      fetcher: {image: a, volumes: ["/mnt/nas/My Films:/out"]}
      nested: {image: a, volumes: ["/mnt/big:/data", "cache:/data/cache"]}
      db: {image: "postgres:16", volumes: ["/mnt/pg:/var/lib/postgresql/data"]}
    """
    specs = import_specs(text)
    assert specs["player"].folders == (HostFolderMount("my-films", "/films", read_only=True),)
    assert specs["fetcher"].folders == (HostFolderMount("my-films", "/out"),)
    assert [volume.path for volume in specs["player"].volumes] == ["/config"]
    assert specs["nested"].folders == specs["db"].folders == ()
    command = "mill folder set my-films '/mnt/nas/My Films' --nodes NODE --for player,fetcher"
    assert command in run_import(text).text
