"""A stored record keeps its fields in a module whose annotations are deferred.

This module must not import `annotations` from `__future__`.
"""

import msgspec

from reconciler.versioned_structs import (
    VersionedStruct,
    added_in_format,
    min_data_format_version_for,
)


class Record(VersionedStruct, frozen=True):
    name: str
    count: int = 5
    part: Part | None = added_in_format(3, None)


class Part(VersionedStruct, frozen=True):
    size: int = 1


def test_original_field_is_encoded_even_with_its_default() -> None:
    assert msgspec.json.encode(Record("a")) == b'{"name":"a","count":5}'


def test_added_field_has_its_default_and_its_format() -> None:
    record = msgspec.json.decode(b'{"name":"a","part":{}}', type=Record)
    assert (Record("a").part, record.part) == (None, Part())
    assert min_data_format_version_for(record) == (3, "part")
