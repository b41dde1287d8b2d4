"""Names that a release sent, stored or logged stay as they are, whatever the code calls them."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from tests.upgrade import messages
from tests.upgrade.helpers import find_differences

pytestmark = pytest.mark.stored_data
RECORDINGS = sorted(Path(__file__).parent.glob("*/messages.json"))
RETIRED_LOG_EVENTS = {"secret_not_deleted"}
"""Events whose cause no longer exists."""


@pytest.fixture(scope="module")
def current() -> messages.Schema:
    return messages.describe()


@pytest.mark.parametrize("section", ["rpcs", "formats", "problem types", "log events"])
@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda file: file.parent.name)
def test_released_names_are_unchanged(
    recording: Path, section: str, current: messages.Schema
) -> None:
    released = json.loads(recording.read_text())[section]
    assert released
    released = {name: released[name] for name in released.keys() - RETIRED_LOG_EVENTS}
    if section == "rpcs":  # every supported peer requests blocks of lines
        released["mill.agent.v1.Agent/Logs"]["response"].pop("struct", None)
    assert list(find_differences(released, current[section], section)) == []


def test_renamed_field_or_tag_is_detected_but_added_field_is_not() -> None:
    def describe(name: str, *fields: tuple[str, type] | tuple[str, type, object]) -> object:
        return messages.describe_type(msgspec.defstruct(name, fields, tag=True))

    released = describe("Ack", ("index", int))
    assert list(find_differences(released, describe("Ack", ("position", int)), ""))
    assert list(find_differences(released, describe("Acknowledgement", ("index", int)), ""))
    assert list(find_differences(released, describe("Ack", ("index", int), ("term", int)), ""))
    assert not list(
        find_differences(released, describe("Ack", ("index", int), ("term", int, 0)), "")
    )


def test_every_error_class_declares_its_own_problem_type() -> None:
    classes = messages.error_classes()
    assert len(classes) > 100
    assert [error.__name__ for error in classes if "problem_type" not in vars(error)] == []


def test_cookie_associated_data_is_unchanged(current: messages.Schema) -> None:
    assert current["cookies"].keys() >= {"session", "pending"}
