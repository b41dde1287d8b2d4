"""A cluster file is one log entry, which takes effect completely or not at all."""

from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm import state_records as r
from reconciler.fsm.cluster_file import AppliedClusterFile
from tests.fsm.machine import make_cluster

FILE = AppliedClusterFile(settings={"cluster": {}}, sha256="a" * 64, by="ada")
ADD_SOURCE = c.PutSource(r.Source(name="prod", url="file:///prod"))
SET_GATES = c.SetReleaseGates("prod", r.ReleaseGates(approval=True))


def test_all_commands_take_effect_with_one_event() -> None:
    machine = make_cluster()
    index = machine.state.index
    assert not machine.submit(c.ApplyClusterFile((ADD_SOURCE, SET_GATES), FILE, "source.prod"))
    assert machine.state.sources["prod"].gates == SET_GATES.gates
    assert [event.data.kind for event in machine.state.events_after(index)] == [
        "cluster_file_applied"
    ]


def test_one_rejected_command_undoes_the_others() -> None:
    machine = make_cluster()
    assert machine.submit(c.ApplyClusterFile((ADD_SOURCE, SET_GATES, ADD_SOURCE), FILE, ""))
    assert (machine.state.sources, machine.state.cluster_file) == ({}, None)
