"""Released interfaces stay compatible: additions are allowed, removals and changes of meaning are
not.

Two recordings are kept: the last release, and the oldest release that may share a cluster.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.upgrade import contracts
from tests.upgrade.contracts import JsonObject
from tests.upgrade.helpers import find_differences

RELEASES = sorted(file.parent.name for file in Path(__file__).parent.glob("*/contracts.json"))
CURRENT_CONTRACTS = contracts.describe_contracts()
UNDOCUMENTED_SPELLINGS = {
    "mill audit": ("--by", "--name"),
    "mill certificates set": (
        "--contact",
        "--agree",
        "--leads-here",
        "--root",
        "--customer",
        "--key-file",
    ),
    "mill dev": ("--folder",),
    "mill git add": ("--no-rewrites",),
    "mill git previews": ("--room",),
    "mill git remote": ("--as",),
    "mill git set": ("--no-rewrites",),
    "mill init": ("--prefix", "--clear"),
    "mill ui set": ("--client",),
    "mill volume store": ("--password", "--forget"),
}
"""Options that the recorded releases accepted, but that their manuals did not show."""


@pytest.fixture(params=RELEASES)
def released(request: pytest.FixtureRequest) -> JsonObject:
    description: JsonObject = json.loads(
        (Path(__file__).parent / request.param / "contracts.json").read_text()
    )
    commands = description["commands"]
    for undocumented in ("mill screen", "mill screen set"):
        commands.pop(undocumented, None)
    for name, spellings in UNDOCUMENTED_SPELLINGS.items():
        for param in commands[name].values():
            param["opts"] = [option for option in param["opts"] if option not in spellings]
    return description


def test_commands_accept_all_released_parameters(released: JsonObject) -> None:
    assert [
        message
        for name, description in released["commands"].items()
        for message in find_command_breaks(
            name, description, CURRENT_CONTRACTS["commands"].get(name)
        )
    ] == []


def test_exit_codes_are_unchanged(released: JsonObject) -> None:
    assert released["exit codes"].items() <= CURRENT_CONTRACTS["exit codes"].items()


def test_api_is_compatible_with_releases(released: JsonObject) -> None:
    assert find_api_breaks(released["api"], CURRENT_CONTRACTS["api"]) == []


def test_released_enumerations_have_no_new_values() -> None:
    """The released client rejects a response with a value that it does not know."""
    released = json.loads(Path(__file__).with_name("0.22.0").joinpath("contracts.json").read_text())
    assert [
        f"{name}.{field}"
        for name, schema, current in pair_schemas(released["api"], CURRENT_CONTRACTS["api"])
        for field, old in schema.get("properties", {}).items()
        if "enum" in old and set(current["properties"][field]["enum"]) != set(old["enum"])
    ] == []


def pair_schemas(old: JsonObject, current: JsonObject) -> list[tuple[str, JsonObject, JsonObject]]:
    """Return the name of each old schema, with the schema and its successor.

    A schema is named after its class, which may be renamed, so successors are found by their use.
    """
    old_schemas, new_schemas = (side["components"]["schemas"] for side in (old, current))
    pairs = set()

    def visit(before: Any, after: Any) -> None:
        if isinstance(before, list) and isinstance(after, list):
            for items in zip(before, after, strict=False):
                visit(*items)
        elif isinstance(before, dict) and isinstance(after, dict):
            if "$ref" in before and "$ref" in after:
                add_pair(*(side["$ref"].rpartition("/")[2] for side in (before, after)))
            for key in before.keys() & after.keys():
                visit(before[key], after[key])

    def add_pair(name: str, new_name: str) -> None:
        if (name, new_name) not in pairs:
            pairs.add((name, new_name))
            visit(old_schemas[name], new_schemas[new_name])

    visit(old["paths"], current["paths"])
    for name in old_schemas.keys() & new_schemas.keys():
        add_pair(name, name)
    assert {name for name, _ in pairs} == old_schemas.keys()
    return [(name, old_schemas[name], new_schemas[new_name]) for name, new_name in sorted(pairs)]


def find_api_breaks(old: JsonObject, current: JsonObject) -> list[str]:
    """Return the API changes that would break a client written for `old`."""
    breaks = []
    for path, methods in old["paths"].items():
        for method, call in methods.items():
            name = f"{method.upper()} {path}"
            if method not in current["paths"].get(path, {}):
                breaks.append(f"{name} is gone")
            else:
                breaks += ApiComparison(old, current).compare_endpoint(
                    call, current["paths"][path][method], name
                )
    return breaks


def test_cli_can_decode_responses_of_older_nodes(released: JsonObject) -> None:
    """The CLI may be upgraded before the nodes, so new fields need defaults."""
    assert {
        name: sorted(new)
        for name, old, current in pair_schemas(released["api"], CURRENT_CONTRACTS["api"])
        if (new := set(current.get("required", ())) - old["properties"].keys())
    } == {}


def test_released_manifests_keep_their_meaning(released: JsonObject) -> None:
    for text, recorded in released["language"].items():
        current = contracts.parse_manifest(text)
        assert list(find_differences(recorded, current, "")) == [], text


def find_command_breaks(name: str, old: JsonObject, current: JsonObject | None) -> Iterator[str]:
    """Yield the changes that would break an existing invocation of the command."""
    if current is None:
        yield f"{name} is gone"
        return
    by_option = {
        option: param
        for param in current.values()
        if param["kind"] == "option"
        for option in param["opts"]
    }
    for param in old.values():
        for option in param["opts"] if param["kind"] == "option" else ():
            current_param = by_option.get(option)
            if current_param is None:
                yield f"{name} {option} is gone"
            elif (
                any(param[key] != current_param[key] for key in ("flag", "nargs", "type"))
                or (param["multiple"] and not current_param["multiple"])
                or not set(param.get("choices", ())) <= set(current_param.get("choices", ()))
            ):
                yield f"{name} {option} was {param}, is {current_param}"
    old_options = {option for param in old.values() for option in param["opts"]}
    yield from (
        f"{name} needs {param['opts']} now"
        for param in current.values()
        if param["required"] and not old_options & set(param["opts"])
    )
    # Recorded parameters are sorted by name, so restore their command-line order.
    order = list(current)
    by_place = sorted(
        old.items(), key=lambda param: order.index(param[0]) if param[0] in current else -1
    )
    places = [
        [param["nargs"] for _, param in side if param["kind"] == "argument"]
        for side in (by_place, current.items())
    ]
    if places[0][-1:] == [1] and places[1] == [*places[0][:-1], -1]:
        return  # the last argument may now be repeated
    if places[0] != places[1][: len(places[0])]:
        yield f"{name} took {places[0]} arguments, and takes {places[1]}"


class ApiComparison:
    """Compares two OpenAPI documents to find changes that break clients of the older one."""

    def __init__(self, old: JsonObject, current: JsonObject) -> None:
        self._old_schemas = old["components"]["schemas"]
        self._new_schemas = current["components"]["schemas"]
        self._seen: set[tuple[str, str, bool]] = set()

    def compare_endpoint(
        self, old: JsonObject, current: JsonObject, location: str
    ) -> Iterator[str]:
        current_params = {
            (param["in"], param["name"]): param for param in current.get("parameters", ())
        }
        old_params = {(param["in"], param["name"]): param for param in old.get("parameters", ())}
        for key, param in old_params.items():
            if key not in current_params:
                yield f"{location}: the parameter {key[1]} is gone"
            else:
                yield from self.compare_schema(
                    param["schema"], current_params[key]["schema"], f"{location} {key[1]}", False
                )
        yield from (
            f"{location} needs the parameter {key[1]} now"
            for key, param in current_params.items()
            if param.get("required") and key not in old_params
        )
        body, current_body = old.get("requestBody"), current.get("requestBody", {})
        if body is None and current_body.get("required"):
            yield f"{location} needs a body now"
        yield from self._compare_contents(body or {}, current_body, f"{location} body", False)
        for status, response in old["responses"].items():
            if status not in current["responses"]:
                yield f"{location} answers {status} no more"
            elif status.startswith("2"):
                yield from self._compare_contents(
                    response, current["responses"][status], f"{location} {status}", True
                )

    def _compare_contents(
        self, old: JsonObject, current: JsonObject, location: str, is_response: bool
    ) -> Iterator[str]:
        for kind, item in old.get("content", {}).items():
            if kind not in current.get("content", {}):
                yield f"{location}: no {kind} any more"
            elif "schema" in item:
                yield from self.compare_schema(
                    item["schema"], current["content"][kind]["schema"], location, is_response
                )

    def compare_schema(
        self, old: JsonObject, current: JsonObject, location: str, is_response: bool
    ) -> Iterator[str]:
        """Yield the schema changes that break a client that reads it (`is_response`) or
        writes it.
        """
        if "$ref" in old and "$ref" in current:
            pair = (old["$ref"], current["$ref"], is_response)
            if pair in self._seen:
                return
            self._seen.add(pair)
        old, current = (
            _resolve_ref(old, self._old_schemas),
            _resolve_ref(current, self._new_schemas),
        )
        if "anyOf" in old or "anyOf" in current:
            old_variants, new_variants = old.get("anyOf", [old]), current.get("anyOf", [current])
            for item in old_variants:
                if all(
                    list(self.compare_schema(item, other, location, is_response))
                    for other in new_variants
                ):
                    yield f"{location}: was {item}, is {current}"
            if (
                is_response
                and len(new_variants) > len(old_variants)
                and {"type": "null"} in new_variants
            ):
                yield f"{location} may be null now"
            return
        if old.get("type") != current.get("type"):
            yield f"{location} was {old.get('type')}, is {current.get('type')}"
            return
        if not is_response and set(old.get("enum", ())) - set(
            current.get("enum", old.get("enum", ()))
        ):
            yield f"{location} takes {current['enum']}, not {old['enum']}"
        fields, current_fields = old.get("properties", {}), current.get("properties", {})
        for name, item in fields.items():
            if name not in current_fields:
                yield f"{location}.{name} is gone"
            else:
                yield from self.compare_schema(
                    item, current_fields[name], f"{location}.{name}", is_response
                )
        old_required, new_required = set(old.get("required", ())), set(current.get("required", ()))
        if is_response and old_required - new_required:
            yield f"{location} may lack {sorted(old_required - new_required)} now"
        if not is_response and new_required - old_required:
            yield f"{location} needs {sorted(new_required - old_required)} now"
        if "items" in old:
            yield from self.compare_schema(
                old["items"], current["items"], f"{location}[]", is_response
            )


def _resolve_ref(schema: JsonObject, schemas: JsonObject) -> JsonObject:
    while "$ref" in schema:
        schema = schemas[schema["$ref"].rpartition("/")[2]]
    return schema


def contracts_with_change(location: str, change: Callable[[Any], object]) -> JsonObject:
    """Return a copy of the current contracts with `change` applied at `location`."""
    description = copy.deepcopy(CURRENT_CONTRACTS)
    part = description
    for key in location.split(" > "):
        part = part[key]
    change(part)
    return description


NODE_ROW_PATH = "api > components > schemas > NodeRow > "
DEPLOY_ENDPOINT_PATH = "api > paths > /v1/deploy > post > "


@pytest.mark.parametrize(
    ("location", "change", "is_compatible"),
    [
        ("commands > mill status", lambda item: item.pop("at"), False),
        (
            "commands > mill status > at",
            lambda item: item.update(required=True, opts=["--now"]),
            False,
        ),
        ("commands > mill status > at", lambda item: item["opts"].append("--as-of"), True),
        ("commands", lambda item: item.pop("mill ps"), False),
        ("commands", lambda item: item.update({"mill more": {}}), True),
        (NODE_ROW_PATH + "properties", lambda item: item.pop("name"), False),
        (NODE_ROW_PATH + "properties", lambda item: item.update(more={"type": "string"}), True),
        (NODE_ROW_PATH + "properties > name", lambda item: item.update(type="integer"), False),
        (NODE_ROW_PATH + "required", lambda item: item.remove("name"), False),
        (DEPLOY_ENDPOINT_PATH + "parameters", lambda item: item.pop(), False),
        (DEPLOY_ENDPOINT_PATH + "responses", lambda item: item.pop("200"), False),
        ("api > paths", lambda item: item.pop("/v1/nodes"), False),
        (
            "api > components > schemas > ScaleServiceRequest > required",
            lambda item: item.append("x"),
            False,
        ),
    ],
)
def test_removal_is_detected_and_addition_is_allowed(
    location: str, change: Callable[[Any], object], is_compatible: bool
) -> None:
    old, current = CURRENT_CONTRACTS, contracts_with_change(location, change)
    breaks = [
        message
        for name, description in old["commands"].items()
        for message in find_command_breaks(name, description, current["commands"].get(name))
    ]
    breaks += find_api_breaks(old["api"], current["api"])
    assert (breaks == []) is is_compatible, breaks
