"""Compared with each release, stored and transmitted structs may only grow."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from reconciler.language.spec import PreviewOriginalName, TaskSpec, spec_hash
from reconciler.versioned_structs import FORMAT, VersionedStruct, _literal_value_formats
from tests.upgrade import shapes
from tests.upgrade.helpers import RELEASES

pytestmark = pytest.mark.stored_data
CURRENT_SHAPES = shapes.describe_shapes()
STRUCTS_BY_NAME = {shapes.recorded_name(kind): kind for kind in shapes.reachable_structs()}
RETIRED_STRUCTS = {"executor.LogLine"}
"""Structs that were never stored, and that no supported peer sends or requests."""


def load_released_shapes(version: str) -> dict[str, shapes.Shape]:
    released = json.loads((Path(__file__).parent / version / "shapes.json").read_text())
    return {name: shape for name, shape in released.items() if name not in RETIRED_STRUCTS}


@pytest.mark.parametrize("version", RELEASES)
def test_released_structs_and_fields_are_unchanged(version: str) -> None:
    for name, before in load_released_shapes(version).items():
        assert name in CURRENT_SHAPES, f"{name} is stored in logs, backups or folders of {version}"
        current = CURRENT_SHAPES[name]
        assert (current["tag"], current["array"]) == (before["tag"], before["array"]), name
        for field, description in before["fields"].items():
            assert field in current["fields"], f"{name}.{field} is stored by {version}"
            current_field = current["fields"][field]
            assert set(description.get("values", ())) <= set(current_field.get("values", ())), (
                f"{name}.{field}"
            )
            # A default that is a struct also lists the fields that this struct has gained since.
            default = description.get("default", "")
            is_struct = default.startswith(f"{description['type']}(")
            if is_struct and current_field.get("default", "").startswith(f"{default[:-1]}, "):
                current_field = current_field | {"default": default}
            assert current_field | {"values": 0} == description | {"values": 0}, (
                f"{name}.{field} was {description}"
            )


@pytest.mark.parametrize(("version", "release_format"), RELEASES.items())
def test_additions_since_a_release_declare_their_format_version(
    version: str, release_format: int
) -> None:
    """The declaration lets an addition be omitted while unused, and rejected while an older node is
    in the cluster.
    """
    before = load_released_shapes(version)
    for name, current in CURRENT_SHAPES.items():
        kind = STRUCTS_BY_NAME[name]
        if name not in before:
            if issubclass(kind, VersionedStruct) and current["tag"] is not None:
                assert release_format < kind.__since__ <= FORMAT, (
                    f"{name} is new: class {name}(…, since=…)"
                )
            continue
        for field in current["fields"].keys() - before[name]["fields"].keys():
            _check_new_field(kind, field, current["fields"][field], release_format)
        for field, description in before[name]["fields"].items():
            for value in set(current["fields"][field].get("values", ())) - set(
                description.get("values", ())
            ):
                since = {
                    added_format
                    for (_, literal), added_format in _literal_value_formats.items()
                    if literal == value
                }
                assert since, f"{value} of {name}.{field} is new: register_added_literal_values(…)"


def _check_new_field(
    kind: type[msgspec.Struct], field: str, description: shapes.Shape, release_format: int
) -> None:
    name = f"{kind.__name__}.{field}"
    assert "default" in description, f"{name} is new and has no default: what is stored lacks it"
    config = kind.__struct_config__
    if issubclass(kind, VersionedStruct):
        field = kind.__struct_fields__[kind.__struct_encode_fields__.index(field)]
        assert field in kind.__later__, (
            f"{name} is new: = added_in_format({FORMAT}, {description['default']})"
        )
        since = kind.__later__[field].since
        assert since == 1 or release_format < since <= FORMAT, name
        assert since > 1 or not config.forbid_unknown_fields, f"older nodes refuse {name}"
    else:
        assert not config.forbid_unknown_fields, f"older nodes refuse {name}, whatever it says"
        assert not config.array_like, f"older nodes refuse {name}, whatever it says"


def test_renamed_spec_field_keeps_its_released_hash() -> None:
    alias = PreviewOriginalName("x", "a")
    spec = TaskSpec(name="a-x", image="a:1", hostname="h", preview_alias=alias)
    assert spec_hash(spec) == "3f788d208ba5607fb5cabe935e66bde409bb486ccf55d3b43f24c853c7d81a11"
