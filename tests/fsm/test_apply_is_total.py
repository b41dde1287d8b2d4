"""`apply` carries out or rejects every command, because an exception would stop all nodes."""

from __future__ import annotations

import typing
from pathlib import Path
from random import Random

import msgspec
import pytest
from msgspec import inspect

from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.state import State
from tests.support.fault_points import sample_points

RECORDED_STATE = Path(__file__).parents[1] / "upgrade/0.12.0/state.json"


def generate(info: inspect.Type, names: list[str], random: Random) -> object:
    """Return a value whose strings are among `names`, and whose collections are often empty."""
    match info:
        case inspect.StructType():
            fields = [f for f in info.fields if f.required or random.random() < 0.3]
            return info.cls(**{f.name: generate(f.type, names, random) for f in fields})
        case inspect.UnionType():
            return generate(random.choice(info.types), names, random)
        case inspect.VarTupleType():
            return (generate(info.item_type, names, random),) if random.random() < 0.3 else ()
        case inspect.TupleType():
            return tuple(generate(item, names, random) for item in info.item_types)
        case inspect.LiteralType():
            return random.choice(info.values)
        case inspect.EnumType():
            return random.choice(list(info.cls))
    choices = {
        inspect.NoneType: [None],
        inspect.DictType: [{}],
        inspect.BoolType: [False, True],
        inspect.IntType: [0, 1],
        inspect.FloatType: [1.0],
        inspect.StrType: names,
        inspect.BytesType: [b""],
    }
    return random.choice(choices[type(info)])


@pytest.mark.slow
def test_command_with_empty_or_mismatched_fields_raises_no_exception() -> None:
    state = msgspec.json.decode(RECORDED_STATE.read_bytes(), type=State)
    tables = (state.nodes, state.services, state.volumes, state.sources, state.secrets)
    tables += (state.deploys, state.allocations, state.tasks, state.tokens, state.images)
    names, random, applied = ["", *map(max, tables)], Random(1), set()
    for info in inspect.multi_type_info(typing.get_args(c.AnyCommand)):
        for _ in sample_points(range(2_000), 40):
            entry = LogEntry(state.time_ms, generate(info, names, random))
            if apply(state, state.index + 1, entry)[1] is None:
                applied.add(info.cls)
    assert len(applied) > 40
