"""A repository is not read without its key, and a damaged one is not taken for an empty one."""

from __future__ import annotations

import pytest
from dulwich.objects import Blob

from reconciler.errors import NotFound
from reconciler.fsm.state_records import Source
from reconciler.git.reader.commit_tree_reader import TreeRejectedError, read_tree
from reconciler.git.repository_url import parse_location
from reconciler.git.sources.source_repositories import load_source_credentials


def test_directory_whose_object_is_missing_or_is_a_file_is_rejected() -> None:
    blob = Blob.from_string(b"text")
    with pytest.raises(TreeRejectedError, match="a tree object is missing"):
        read_tree({}.__getitem__, blob.id)
    with pytest.raises(TreeRejectedError, match="does not point to a tree object"):
        read_tree({blob.id: blob}.__getitem__, blob.id)


def test_missing_key_of_an_ssh_source_is_an_error() -> None:
    source = Source(name="app", url="ssh://git@git.test/app.git", secret_ref="deploy")
    with pytest.raises(NotFound, match="the source's key deploy does not exist"):
        load_source_credentials(source, parse_location(source.url), {}.get)
