"""Manifests in the docs and examples are valid, and the language tables match the schema."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.language import container_settings as files
from reconciler.language import env_health_volume_blocks, routes
from reconciler.language.alarm_block import ALARM_SCHEMA
from reconciler.language.build_block import BUILD_SCHEMA
from reconciler.language.env_health_volume_blocks import BACKUP_SCHEMA
from reconciler.language.log_export_block import LOG_EXPORT_SCHEMA
from reconciler.language.read import ManifestReadResult, read_manifest
from reconciler.language.schema import BlockSchema
from reconciler.language.service_and_task_blocks import SERVICE_SCHEMA, TASK_SCHEMA
from reconciler.language.spec import spec_hash
from reconciler.language.upgrade_block import UPGRADE_SCHEMA
from reconciler.plan.cluster_file.read import read_cluster_file
from tests.docs.pages import (
    PAGES,
    ROOT,
    FencedBlock,
    find_fenced_blocks,
    find_inline_code,
    read_prose,
    read_table,
    relative_name,
)

PAGE = "docs/reference/language.md"
EXAMPLE_DIRS = sorted({path.parent for path in (ROOT / "examples").rglob("*.mill")})
_SERVICE_RE = re.compile(r'^( *)service "[^"]+" \{(?:[^\n]*\}$|.*?^\1\})', re.MULTILINE | re.DOTALL)
_POSTGRES_IMAGE_RE = re.compile(r'image *= "(?:[^"]*/)?(?:postgres|postgis|pgvector):')


@pytest.mark.parametrize("fence", [f for f in find_fenced_blocks("hcl") if not f.title], ids=str)
def test_documented_manifest_is_valid(fence: FencedBlock) -> None:
    """A block with a title may need other files, and `test_guides.py` deploys it with them."""
    if re.search(r"^cluster \{", fence.text, re.MULTILINE):
        assert read_cluster_file("doc.mill", fence.text.encode()).problems == ()
    else:
        assert read_manifest({"doc.mill": fence.text.encode()}).problems == ()


@pytest.mark.parametrize("directory", EXAMPLE_DIRS, ids=relative_name)
def test_example_manifest_is_valid(directory: Path) -> None:
    files = {path.name: path.read_bytes() for path in directory.glob("*.mill")}
    assert read_manifest(files).problems == ()


def _list_postgres_examples() -> Iterator[object]:
    """Yield each PostgreSQL service of the manual and the examples, with its section's text."""
    for path in (*PAGES, *sorted((ROOT / "examples").rglob("*.mill"))):
        for section in re.split(r"^#{2,} ", path.read_text(), flags=re.MULTILINE):
            for service in _SERVICE_RE.finditer(section):
                if _POSTGRES_IMAGE_RE.search(service[0]):
                    yield pytest.param(service[0], section, id=relative_name(path))


@pytest.mark.parametrize(("service", "section"), list(_list_postgres_examples()))
def test_postgres_example_raises_only_its_memory_limit_or_is_an_excerpt_with_a_link(
    service: str, section: str
) -> None:
    """With the default limit, the kernel kills a process of PostgreSQL under ordinary load."""
    assert not re.search(r"\bmemory *=", service)
    if re.search(r"#.*other settings", service):
        assert "#add-postgresql)" in section
    else:
        assert re.search(r'\bmemory_max *= "\d+Gi?"', service)


# -- tables: every attribute, its example, default and range ------------------------------------

_TABLES: dict[str, tuple[str, BlockSchema, str]] = {
    "service": ("## service", SERVICE_SCHEMA, 'service "a" {{ image = "a:v1"; port = 1; {} }}'),
    "health": (
        "### health",
        env_health_volume_blocks.HEALTH_SCHEMA,
        'service "a" {{ image = "a"; port = 1; health {{ {} }} }}',
    ),
    "route": (
        "### route",
        routes.ROUTE_SCHEMA,
        'service "a" {{ image = "a"; port = 1; route "*" {{ {} }} }}',
    ),
    "listen": (
        "### listen",
        routes.LISTEN_SCHEMA,
        'service "a" {{ image = "a"; port = 1\n listen "tcp" {{ port = 5432; {} }} }}',
    ),
    "build": ("### build", BUILD_SCHEMA, 'service "a" {{ port = 1; build {{ {} }} }}'),
    "backup": (
        "### backup",
        BACKUP_SCHEMA,
        'service "a" {{ image = "a"; volume "v" {{ path = "/a"; size = "1G"; '
        'backup {{ to = "/b"; schedule = "0 3 * * *"; command = ["pg_dump"]; {} }} }} }}',
    ),
    "upgrade": (
        "### upgrade",
        UPGRADE_SCHEMA,
        'service "a" {{ image = "a"; volume "data" {{ path = "/a"; size = "1G" }}; '
        "upgrade {{ {} }} }}",
    ),
    "file": (
        "### file",
        files.FILE_SCHEMA,
        'service "a" {{ image = "a"; file "/a" {{ content = "a"; {} }} }}',
    ),
    "task": (
        "## task",
        TASK_SCHEMA,
        'task "a" {{ image = "a:v1"; schedule = "0 3 * * *"; run = "before"; {} }}',
    ),
    "alarm": (
        "## alarm",
        ALARM_SCHEMA,
        'alarm "a" {{ slack = "a"; webhook = "a"; key = "b"; smtp = "a"; '
        'mail = ["ops@example.com"]; {} }}',
    ),
    "log_export": (
        "## log_export",
        LOG_EXPORT_SCHEMA,
        'log_export "a" {{ url = "https://a/"; {} }}',
    ),
}
_TASK_ATTRIBUTES = (
    "timeout",
    "schedule",
    "timezone",
    "overlap",
    "start_within",
    "run",
    "depends_on",
)
_ROWS = [
    (kind, row)
    for kind, (after, _, _) in _TABLES.items()
    for row in read_table(PAGE, "attribute", "type", after)
]


REFERENCED_FILES = {
    "conf/nginx.conf": b"a",
    "app.env": b"",
    "common.env": b"",
    "maintenance.html": b"a",
}
"""Files that the examples refer to."""


def _read(text: bytes) -> ManifestReadResult:
    return read_manifest(
        {"a.mill": text}
        | {name: data for name, data in REFERENCED_FILES.items() if f'"{name}"'.encode() in text}
    )


def _strip_backticks(cell: str) -> str:
    return cell.strip("`")


def _manifest_with(kind: str, attribute: str, value: str) -> bytes:
    """Return a manifest that sets the attribute, replacing the template's own value for it."""
    template = _TABLES[kind][2]
    if attribute in ("from", "template"):
        template = template.replace(
            'content = "a"; ', "" if attribute == "from" else 'from = "conf/nginx.conf"; '
        )
    template = re.sub(rf" {attribute} = (\"[^\"]*\"|\d+|\[[^]]*\]);", "", template)
    if (attribute, value) == ("permanent", "true"):
        value += '; redirect = "/a"'
    if (kind, attribute) == ("route", "port"):
        template = template.replace('image = "a"', 'image = "a"; port = 1')
    if attribute == "auth_headers":
        value += '; forward_auth = "http://${service.auth.address}/verify"'
        template += '\nservice "auth" {{ image = "a"; port = 1 }}'
    if attribute == "dump" or (attribute, value) == ("pause", "false"):
        template = template.replace(' command = ["pg_dump"];', "")
    if attribute == "trailing_slash" and value == "true":
        value += "; strip_prefix = true"
    if kind == "health" and attribute in ("status", "host"):
        value += '; path = "/"'
    if attribute == "aliases":
        template += '\nproject = "shop"'
    if attribute == "watch_errors":
        value += '; watch = "1m"; route "a" {}'
    if attribute == "depends_on" and value != "[]":
        template += '\nservice "api" {{ image = "a" }}'
    return template.format(f"{attribute} = {value}").encode()


def _param_id(value: object) -> str:
    return _strip_backticks(value["attribute"]) if isinstance(value, dict) else str(value)


@pytest.mark.parametrize("kind", _TABLES)
def test_table_lists_exactly_the_schema_attributes(kind: str) -> None:
    after, schema, _ = _TABLES[kind]
    rows = read_table(PAGE, "attribute", "type", after)
    listed = [_strip_backticks(row["attribute"]) for row in rows]
    assert [row["attribute"] for row in rows if not row["default"]] == [], "none is said by a dash"
    expected = set(_TASK_ATTRIBUTES) if kind == "task" else set(schema.attributes)
    assert sorted(listed) == sorted(expected)
    if kind == "task":
        assert set(schema.attributes) - expected < set(SERVICE_SCHEMA.attributes)


def test_volume_table_is_complete_and_its_examples_are_valid() -> None:
    rows = read_table(PAGE, "block", "attribute", "### volume")
    expected = {"volume": env_health_volume_blocks.VOLUME_SCHEMA}
    listed = sorted(
        (_strip_backticks(row["block"]), _strip_backticks(row["attribute"])) for row in rows
    )
    assert listed == sorted(
        (kind, attribute_name)
        for kind, schema in expected.items()
        for attribute_name in schema.attributes
    )
    templates = {"volume": 'volume "a" {{ {} }}'}
    rest = {
        "size": 'path = "/a"; ',
        "ephemeral": 'path = "/a"; ',
        "path": "ephemeral = true; ",
        **dict.fromkeys(("shared", "read_only", "backup"), 'path = "/a"; size = "1G"; '),
    }
    for row in rows:
        attribute = _strip_backticks(row["attribute"])
        inner = rest.get(attribute, "") + f"{attribute} = {_strip_backticks(row['example'])}"
        block = templates[_strip_backticks(row["block"])].format(inner)
        text = f'service "a" {{ image = "a"; port = 1; {block} }}'
        assert read_manifest({"a.mill": text.encode()}).problems == (), text


@pytest.mark.parametrize(("kind", "row"), _ROWS, ids=_param_id)
def test_table_example_is_valid(kind: str, row: dict[str, str]) -> None:
    text = _manifest_with(
        kind, _strip_backticks(row["attribute"]), _strip_backticks(row["example"])
    )
    assert _read(text).problems == ()


@pytest.mark.parametrize(
    ("kind", "row"), [(k, r) for k, r in _ROWS if r["default"].startswith("`")], ids=_param_id
)
def test_documented_default_equals_omitting_the_attribute(kind: str, row: dict[str, str]) -> None:
    attribute = _strip_backticks(row["attribute"])
    explicit = _read(
        _manifest_with(kind, attribute, _strip_backticks(row["default"]))
    ).specs_in_source_order()
    absent = read_manifest({"a.mill": _TABLES[kind][2].format("").encode()}).specs_in_source_order()
    assert [spec_hash(spec) for spec in explicit] == [spec_hash(spec) for spec in absent]


_RANGE_DASH = "\N{EN DASH}"
_RANGE_FORMATTERS = {
    "number": (
        "{}",
        lambda low: f"{float(low) - 0.01:g}" if "." in low else str(int(low) - 1),
        lambda high: str(int(high) + 1),
    ),
    "size": (
        '"{}"',
        lambda low: f"{int(low[:-1]) - 1}{low[-1]}",
        lambda high: f"{int(high[:-1]) + 1}{high[-1]}",
    ),
    "duration": ('"{}"', lambda _: "0ms", lambda high: f"{int(high[:-1]) + 1}{high[-1]}"),
}


@pytest.mark.parametrize(
    ("kind", "row"), [(k, r) for k, r in _ROWS if _RANGE_DASH in r["range"]], ids=_param_id
)
def test_documented_range_accepts_its_limits_and_rejects_values_beyond(
    kind: str, row: dict[str, str]
) -> None:
    attribute = _strip_backticks(row["attribute"])
    low, _, high = row["range"].split(",")[0].replace(" ", "").partition(_RANGE_DASH)
    shape, below, above = _RANGE_FORMATTERS[row["type"]]
    low = "256M" if low == "`memory`" else low  # `memory_max` starts at the default reservation
    for value, is_valid in ((low, True), (high, True), (below(low), False), (above(high), False)):
        text = _manifest_with(kind, attribute, shape.format(value))
        assert (read_manifest({"a.mill": text}).problems == ()) is is_valid, text


# -- fragments ---------------------------------------------------------------------------------

_MANIFEST_LINE_RE = re.compile(
    rf"^ *(?:{'|'.join(_TABLES)}|volume|env|secret|variable|cluster)(?: \"[^\"]*\")? \{{",
    re.MULTILINE,
)
_INCOMPLETE_RE = re.compile(r"…|\.\.\.|\b[A-Z]{4,}\b(?! =)|= N\b|\b(?:var|service)\.|\{ [a-z]* ?\}")
"""Matches a placeholder, a reference to another block, and a block that is only named."""
_FRAGMENTS = sorted(
    {
        code
        for page in PAGES
        if page.parent.name in ("reference", "guides", "troubleshooting")
        for code in find_inline_code(read_prose(page))
        if re.fullmatch(r'[a-z_]+ = .+|[a-z_]+( "[^"]*")? \{.*\}', code)
        and not _INCOMPLETE_RE.search(code)
    }
)


def test_manual_has_no_manifest_in_an_unvalidated_plain_text_block() -> None:
    plain = [fence for fence in find_fenced_blocks() if fence.language in ("", "text")]
    assert [str(fence) for fence in plain if _MANIFEST_LINE_RE.search(fence.text)] == []


@pytest.mark.parametrize(
    "fence",
    [f for f in find_fenced_blocks("hcl") if f.title and f.page.parent.name == "reference"],
    ids=str,
)
def test_titled_reference_example_is_valid_except_for_missing_referenced_files(
    fence: FencedBlock,
) -> None:
    names = re.findall(r'from += "([^"$]+)', fence.text)  # up to the first variable
    problems = read_manifest({"doc.mill": fence.text.encode()}).problems
    assert [item for item in problems if not any(name in item.message for name in names)] == []


def _list_manifests_with(fragment: str) -> Iterator[bytes]:
    """Yield a manifest for each place where a fragment could stand."""
    attribute, _, value = fragment.partition(" = ")
    for kind, (_, schema, template) in _TABLES.items():
        if attribute in schema.attributes:
            yield _manifest_with(kind, attribute, value)
        yield template.format(fragment).encode()
    for volume in (fragment, f'size = "1G"; {fragment}'):
        yield f'service "a" {{ image = "a"; volume "v" {{ path = "/a"; {volume} }} }}'.encode()
    others = 'service "db" { image = "a" }\nservice "web" { image = "a" }'
    yield f'service "a" {{ image = "a"; {fragment} }}\n{others}'.encode()
    yield f'{fragment}\nservice "a" {{ image = "a" }}'.encode()


@pytest.mark.parametrize("fragment", _FRAGMENTS)
def test_inline_code_in_the_manual_is_valid_in_a_manifest_or_a_gate_block(fragment: str) -> None:
    gate = (
        f'cluster {{ }}\nsource "a" {{ url = "https://a/a"; gate {{ after = "b"; {fragment} }} }}'
    )
    is_in_gate = not read_cluster_file("cluster.mill", gate.encode()).problems
    assert is_in_gate or any(not _read(text).problems for text in _list_manifests_with(fragment))
