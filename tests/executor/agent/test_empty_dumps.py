"""A dump that has failed behind `| gzip` is no backup."""

from __future__ import annotations

import gzip

from reconciler.executor.agent.backups.commands import MAX_EMPTY_GZIP_BYTES, _is_empty_output

EMPTY = gzip.compress(b"", mtime=0)
DATA = gzip.compress(b"a", mtime=0)


def test_output_is_empty_only_if_all_of_it_is_known_to_hold_nothing():
    for output in (b"", EMPTY, EMPTY * 2):
        assert _is_empty_output(output)
    for output in (b"plain text", DATA, EMPTY + DATA, DATA[:10], EMPTY * MAX_EMPTY_GZIP_BYTES):
        assert not _is_empty_output(output)
