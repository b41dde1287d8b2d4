"""A client decodes the responses of older and newer servers."""

import msgspec
import pytest
from msgspec import UNSET

from reconciler.api.calls.nodes import ListNodes
from reconciler.api.calls.tasks import ShowTaskOrRun
from reconciler.api.calls.web_ui import ShowUiSettings
from reconciler.api.types.rows import CpuUse, TaskResponse, TaskRunResponse

NODE = {
    "id": "n1",
    "name": "one",
    "status": "ready",
    "voter": True,
    "leader": True,
    "address": "10.0.0.1",
    "cpu": {"total": 2.0, "used": 0.5},
    "memory": {"total": 8, "used": 1},
    "allocations": 1,
    "last_seen": None,
    "labels": ["gpu"],
}


def decode_node(node):
    return ListNodes.decode(msgspec.json.encode({"index": 7, "nodes": [node], "new": 1})).nodes[0]


def test_unknown_status_is_kept_and_changes_no_other_field():
    newer = decode_node({**NODE, "status": "hibernating", "region": "eu"})
    assert newer == msgspec.structs.replace(decode_node(NODE), status="hibernating")


def test_missing_and_null_fields_get_defaults_or_empty_values():
    node = decode_node({"name": "one", "address": None, "version": None})
    assert (node.name, node.status, node.address, node.version) == ("one", "", "", "")
    assert (node.voter, node.allocations, node.last_seen, node.disk) == (False, 0, None, UNSET)
    assert node.cpu == CpuUse(0.0, 0.0)


def test_struct_that_is_strict_in_requests_accepts_new_fields_and_keys_in_responses():
    sign_in = {"issuer": "i", "client": "c", "roles": {"auditor": ["a"]}, "prompt": "login"}
    settings = ShowUiSettings.decode(msgspec.json.encode({"index": 1, "sign_in": sign_in}))
    assert settings.sign_in.roles == {"auditor": ("a",)}


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (TaskResponse, {"runs": [], "schedule": "", "digest": "", "revision": 1, "owner": ""}),
        (TaskRunResponse, {"id": "r-1", "status": "paused", "node": "n1", "cause": "manual"}),
    ],
)
def test_union_is_decoded_as_the_struct_that_fits_best(kind, fields):
    body = msgspec.json.encode({"index": 1, "name": "migrate", "image": "app", **fields})
    assert type(ShowTaskOrRun.decode(body)) is kind


@pytest.mark.parametrize("body", [b"<html>", b"[]", b'{"index": "7", "nodes": []}'])
def test_response_of_another_shape_is_an_error(body):
    with pytest.raises(msgspec.DecodeError):
        ListNodes.decode(body)
