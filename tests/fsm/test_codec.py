"""Log compatibility: golden entries decode, unknown commands are rejected, and
states round-trip.
"""

from __future__ import annotations

import contextlib
import typing

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.fsm import codec, commands
from reconciler.fsm.apply import CommandRejectedError
from reconciler.fsm.backup_contents import (
    decode_backup_contents,
    encode_backup_contents,
    extract_backup_contents,
)
from reconciler.fsm.state import State
from reconciler.ledger.replicated_state import StateMachine
from reconciler.versioned_structs import FORMAT, UndecodableDataError
from tests.fsm.golden_entries import GOLDEN_DIR, GOLDEN_ENTRY_FILES, RENAMED_COMMANDS
from tests.fsm.machine import make_cluster, make_service

pytestmark = pytest.mark.stored_data

FIRST_GOLDEN_FILE = "v1.hex"


@pytest.mark.parametrize("file", GOLDEN_ENTRY_FILES)
def test_golden_entries_of_every_version_decode(file: str) -> None:
    for line in (GOLDEN_DIR / file).read_text().splitlines():
        name, data = line.split()
        entry = codec.decode_log_entry(bytes.fromhex(data))
        assert type(entry.command).__name__ == RENAMED_COMMANDS.get(name, name)
        if file != FIRST_GOLDEN_FILE:  # fields added later are omitted if they have their default
            # Compare decoded values, not bytes: a map's header grows with its possible fields.
            encodings = (bytes.fromhex(data), codec.encode_log_entry(entry))
            assert msgspec.msgpack.decode(encodings[0][1:]) == msgspec.msgpack.decode(
                encodings[1][1:]
            )


def test_snapshot_from_before_membership_decodes() -> None:
    """The snapshot has three nodes, two services and their history. Newer fields get their
    defaults.
    """
    state = codec.decode_state_snapshot(bytes.fromhex((GOLDEN_DIR / "state-v1.hex").read_text()))
    assert sorted(state.nodes) == ["node-1", "node-2", "node-3"]
    assert sorted(state.services) == ["api", "web"]
    assert state.services["web"].live == 2
    assert {(n.log, n.draining, n.key_sha256) for n in state.nodes.values()} == {("", False, "")}
    assert state.authority is None
    (token,) = state.tokens.values()
    assert (token.role, token.services, token.uses, token.expires_ms) == ("admin", (), 0, 0)


def test_every_command_has_unique_tag_and_golden_line() -> None:
    kinds = typing.get_args(commands.AnyCommand)
    numbers = [kind.__struct_config__.tag for kind in kinds]
    assert len(set(numbers)) == len(numbers)
    lines = [
        line for file in GOLDEN_ENTRY_FILES for line in (GOLDEN_DIR / file).read_text().splitlines()
    ]
    names = {line.split()[0] for line in lines}
    assert {RENAMED_COMMANDS.get(name, name) for name in names} == {kind.__name__ for kind in kinds}
    assert set(kinds) == set(commands.Command.__subclasses__())


def encode_raw_entry(command: dict[str, object]) -> bytes:
    return bytes([codec.VERSION]) + msgspec.msgpack.encode([1, command])


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ({"c": 9999}, "9999"),
        (
            {"c": 1, "cluster": "c", "token_id": "t", "token_sha256": "0" * 64, "needs": 99},
            "format",
        ),
        ({"c": 3, "name": "node-1", "status": "dreaming"}, "status"),
    ],
)
def test_entry_from_newer_version_stops_older_node(
    command: dict[str, object], expected: str
) -> None:
    """The entry must not be skipped, or the node's state would diverge from the others'."""
    machine = StateMachine()
    with pytest.raises(UndecodableDataError) as raised:
        machine.apply(7, encode_raw_entry(command))
    assert expected in raised.value.what
    assert raised.value.at == "Raft log entry 7"
    assert "upgrade this node" in raised.value.hint
    assert machine.state == State()


@given(st.binary(max_size=200))
@settings(max_examples=200)
def test_arbitrary_bytes_are_applied_rejected_or_undecodable(data: bytes) -> None:
    machine = StateMachine()
    for index, command in enumerate((data, bytes([codec.VERSION]) + data), start=1):
        with contextlib.suppress(UndecodableDataError):
            rejection = machine.apply(index, command)
            assert rejection is None or isinstance(rejection, CommandRejectedError)
    assert codec.decode_state_snapshot(codec.encode_state_snapshot(machine.state)) == machine.state


def test_state_round_trips_through_snapshot() -> None:
    machine = make_cluster()
    machine.deploy(make_service("web", replicas=2), make_service("api"))
    machine.start_deploy(make_service("web", user="1", replicas=2))
    data = codec.encode_state_snapshot(machine.state)
    assert codec.decode_state_snapshot(data) == machine.state


@pytest.mark.parametrize("data", [b"", b"\x07rest", b"\x01\xc1"])
def test_snapshot_in_unknown_format_is_rejected(data: bytes) -> None:
    with pytest.raises(codec.UndecodableDataError):
        codec.decode_state_snapshot(data)


def test_snapshot_of_a_newer_format_is_not_loaded() -> None:
    data = codec.encode_state_snapshot(replace(make_cluster().state, format=FORMAT + 1))
    with pytest.raises(MillError, match=f"requires a data format newer than {FORMAT}"):
        codec.decode_state_snapshot(data)


def test_truncated_backup_contents_are_rejected() -> None:
    data = encode_backup_contents(extract_backup_contents(make_cluster().state))
    with pytest.raises(MillError, match="cannot read the backup"):
        decode_backup_contents(data[:-1])


def test_command_in_the_third_element_of_an_entry_is_read() -> None:
    written_by_0_21 = bytes.fromhex(
        "01930182a1633da36964739083a163cd023aa66465706c6f79a3642d37aa69735f77616974696e67c3"
    )
    assert codec.decode_log_entry(written_by_0_21).command == commands.SetDeployWaiting("d-7", True)
