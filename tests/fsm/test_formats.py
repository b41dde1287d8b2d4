"""In a cluster with mixed versions, nothing is written that the oldest node cannot read."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.node_versions import (
    NodeSoftwareVersion,
    NodeTooOldError,
    OutdatedNodeError,
    check_all_nodes_support_format,
    check_version_can_join,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Node
from reconciler.versioned_structs import (
    BASE_REQUIREMENT,
    DataFormatRequirement,
    VersionedStruct,
    added_in_format,
    ignorable_by_older_nodes,
    min_data_format_version_for,
)
from tests.fsm.machine import make_cluster, make_service
from tests.support.fake_replica import memory_ledger


def make_register_command(
    name: str, number: int, node_version: NodeSoftwareVersion
) -> c.RegisterNode:
    return c.RegisterNode(
        name=name,
        number=number,
        api="",
        agent="",
        cpu_milli=1,
        memory_bytes=1,
        format=node_version.format,
        version=node_version.version,
    )


class InnerRecord(VersionedStruct, frozen=True):
    pace: int = added_in_format(3, 0)


class OuterRecord(VersionedStruct, frozen=True, kw_only=True):
    signal: str = added_in_format(2, "")
    parts: tuple[InnerRecord, ...] = ()
    by_name: dict[str, InnerRecord] = {}  # noqa: RUF012  # msgspec copies the default
    comment: str = ignorable_by_older_nodes("")


class Late(VersionedStruct, frozen=True, since=4):
    pass


@pytest.mark.parametrize(
    ("value", "need"),
    [
        (OuterRecord(), BASE_REQUIREMENT),
        (OuterRecord(comment="x"), BASE_REQUIREMENT),
        (OuterRecord(signal="INT"), DataFormatRequirement(2, "signal")),
        (
            OuterRecord(signal="INT", parts=(InnerRecord(), InnerRecord(5))),
            DataFormatRequirement(3, "pace"),
        ),
        (OuterRecord(by_name={"a": InnerRecord(5)}), DataFormatRequirement(3, "pace")),
        ((OuterRecord(), Late()), DataFormatRequirement(4, "Late")),
        (make_service("web"), BASE_REQUIREMENT),
    ],
)
def test_value_requires_format_of_its_newest_non_default_field(
    value: object, need: DataFormatRequirement
) -> None:
    assert min_data_format_version_for(value) == need


OLDEST = NodeSoftwareVersion(18, "0.18.0")
NEWER = NodeSoftwareVersion(19, "0.19.0")


def test_new_feature_is_rejected_and_names_nodes_to_upgrade() -> None:
    machine = make_cluster(0)
    machine.submit(make_register_command("node-1", 1, NEWER))
    machine.submit(make_register_command("node-2", 2, OLDEST))
    check_all_nodes_support_format(BASE_REQUIREMENT, machine.state)
    with pytest.raises(OutdatedNodeError) as raised:
        check_all_nodes_support_format(
            DataFormatRequirement(NEWER.format, "stop_signal"), machine.state, "web"
        )
    assert raised.value.what == (
        "stop_signal of web requires a newer version: node-2 runs mill 0.18.0, which does not "
        "support it"
    )
    assert "upgrade first: node-2 (" in raised.value.hint
    machine.submit(make_register_command("node-2", 2, NEWER))
    check_all_nodes_support_format(
        DataFormatRequirement(NEWER.format, "stop_signal"), machine.state
    )


async def test_ledger_rejects_command_that_a_node_cannot_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ledger, replica = memory_ledger()
    await ledger.propose_command(make_register_command("node-1", 1, OLDEST))
    monkeypatch.setattr(c.DrainNode, "__since__", NEWER.format)
    with pytest.raises(OutdatedNodeError, match="DrainNode requires a newer version: node-1 runs"):
        await ledger.propose_command(c.DrainNode("node-1"))
    assert len(replica.entries) == 1
    await ledger.propose_command(make_register_command("node-1", 1, NEWER))
    await ledger.propose_command(c.DrainNode("node-1"))
    assert ledger.state.format == NEWER.format


def test_machine_older_than_cluster_cannot_join() -> None:
    def state(log_format: int, *formats: int) -> State:
        nodes = {
            f"n{n}": Node(
                name=f"n{n}",
                number=n,
                api="",
                agent="",
                cpu_milli=1,
                memory_bytes=1,
                format=node_format,
                version=f"0.{node_format}.0",
            )
            for n, node_format in enumerate(formats)
        }
        return State(format=log_format, nodes=nodes)

    check_version_can_join(NEWER, state(18, 18, 18))
    check_version_can_join(OLDEST, state(18, 18, 19))
    for newer in (state(18, 19, 19), state(19, 18, 19)):
        with pytest.raises(NodeTooOldError, match=r"0\.18\.0, but the cluster runs 0\.19\.0"):
            check_version_can_join(OLDEST, newer)
