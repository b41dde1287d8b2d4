"""Tests that every spec field can be set in a manifest, has a valid example and appears
in plans.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from reconciler.language import container_settings, env_health_volume_blocks, routes
from reconciler.language.build_block import BUILD_SCHEMA
from reconciler.language.env_health_volume_blocks import BACKUP_SCHEMA
from reconciler.language.read import read_manifest
from reconciler.language.schema import BlockSchema
from reconciler.language.service_and_task_blocks import (
    SERVICE_SCHEMA,
    TASK_SCHEMA,
    render_spec_fields,
)
from reconciler.language.spec import (
    FileBlock,
    HealthCheckSpec,
    ImageBuildSpec,
    ListenPortSpec,
    Route,
    ServiceSpec,
    TaskSpec,
    Volume,
    VolumeBackupSpec,
    encode_canonical_spec,
)
from tests.language.all_attributes import (
    ALL_ATTRIBUTES,
    ATTRIBUTES_WITHOUT_SPEC_FIELD,
    BLOCKS,
    PREREQUISITE_ATTRIBUTES,
)
from tests.language.manifests import read_texts

TEST_DIR = Path(__file__).parent


def rendered_plan_fields(kind: str, attributes: dict[str, str]) -> set[tuple[str, str]]:
    """Return the plan fields of a service or task that has `attributes` in its block of type
    `kind`.
    """
    top, body = ("task", {}) if kind == "task" else ("service", {"port": "1"})
    body = body if kind == "build" else {"image": '"a:v1"', **body}
    if kind == top:
        body |= attributes
    lines = [f"{name} = {value}" for name, value in body.items()]
    if kind != top and (attributes or kind == "build"):
        lines.append(
            BLOCKS[kind][1].format(
                "; ".join(f"{name} = {value}" for name, value in attributes.items())
            )
        )
    result = read_texts(
        f'{top} "s" {{ {"; ".join(lines)} }}', 'project = "p"\nservice "api" { image = "a" }'
    )
    assert result.problems == ()
    return set(render_spec_fields(result.specs_in_source_order()[0]).items())


@pytest.mark.parametrize(("kind", "name"), ALL_ATTRIBUTES)
def test_attribute_example_is_valid_and_appears_in_plan(kind: str, name: str) -> None:
    schema, _, needed = BLOCKS[kind]
    example = schema.attributes[name].example
    prerequisites = {
        key: value for key, value in needed.items() if (name, key) != ("ephemeral", "size")
    }
    if kind in ("backup", "health", "route", "service"):
        prerequisites |= PREREQUISITE_ATTRIBUTES.get(name, {})
    rendered = rendered_plan_fields(kind, prerequisites | {name: example}) - rendered_plan_fields(
        kind, {}
    )
    expected = name if example == "true" else example.strip('"')
    assert any(expected in f"{key} {text}" for key, text in rendered)


@pytest.mark.parametrize(
    ("spec_type", "schema", "label"),
    [
        (
            ServiceSpec,
            SERVICE_SCHEMA,
            {
                "name",
                "preview_alias",
                "environment",
                "cpu_origin",
                "project",
                "restored_probe_host",
                "skips_watch",
                "requests_standby",
            },
        ),
        (TaskSpec, TASK_SCHEMA, {"name", "preview_alias", "environment", "cpu_origin", "project"}),
        (HealthCheckSpec, env_health_volume_blocks.HEALTH_SCHEMA, {"kind"}),
        (Route, routes.ROUTE_SCHEMA, {"host", "allows_plain_http"}),
        (Volume, env_health_volume_blocks.VOLUME_SCHEMA, {"name"}),
        (VolumeBackupSpec, BACKUP_SCHEMA, {"is_manual"}),
        (ImageBuildSpec, BUILD_SCHEMA, {"content"}),
        (FileBlock, container_settings.FILE_SCHEMA, {"path"}),
        (ListenPortSpec, routes.LISTEN_SCHEMA, {"protocol"}),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else "",
)
def test_every_spec_field_has_a_manifest_attribute(
    spec_type: type[msgspec.Struct], schema: BlockSchema, label: set[str]
) -> None:
    spec_fields = {
        entry.spec_field for entry in (*schema.attributes.values(), *schema.blocks.values())
    }
    assert spec_fields - ATTRIBUTES_WITHOUT_SPEC_FIELD | label == set(spec_type.__struct_fields__)


def test_canonical_encoding_matches_first_release() -> None:
    """The golden file has `NAME HEX` lines that the first release wrote for `specs-v1.mill`. Never
    regenerate it.
    """
    result = read_manifest({"a.mill": (TEST_DIR / "golden/specs-v1.mill").read_bytes()})
    golden_lines = (TEST_DIR / "golden/specs-v1.hex").read_text().splitlines()
    assert {
        spec.name: encode_canonical_spec(spec).hex()
        for spec in result.require_valid().services + result.require_valid().tasks
    } == dict(line.split() for line in golden_lines)
