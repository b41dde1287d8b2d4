"""Generate values from their types, with no field at its default, and walk their records."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from random import Random
from typing import Any

import msgspec
from msgspec import inspect
from msgspec.structs import asdict, replace

from reconciler.fsm.state_records import EncryptedText, SecretVersion

_type_info = cache(inspect.type_info)


def generate(kind: type, random: Random) -> Any:
    """Return a value of this type in which every collection has an item and every option is set."""
    return _generate(_type_info(kind), random)


def _generate(info: inspect.Type, random: Random, default: object = msgspec.NODEFAULT) -> Any:
    match info:
        case inspect.StructType():
            return info.cls(
                **{f.name: _generate(f.type, random, _default_of(f)) for f in info.fields}
            )
        case inspect.UnionType():
            options = [item for item in info.types if not isinstance(item, inspect.NoneType)]
            return _generate(random.choice(options), random, default)
        case inspect.DictType():
            return {_generate(info.key_type, random): _generate(info.value_type, random)}
        case inspect.VarTupleType():
            return (_generate(info.item_type, random),)
        case inspect.TupleType():
            return tuple(_generate(item, random) for item in info.item_types)
        case _:
            return _generate_scalar(info, random, default)


def _generate_scalar(info: inspect.Type, random: Random, default: object) -> object:
    match info:
        case inspect.LiteralType():
            return random.choice([v for v in info.values if v != default] or info.values)
        case inspect.EnumType():
            return random.choice([member for member in info.cls if member != default])
        case inspect.BoolType():
            return default is not True
        case inspect.IntType():
            return random.randrange(1 << 40, 1 << 41)
        case inspect.FloatType():
            return random.random()
        case inspect.StrType():
            return random.randbytes(6).hex()
        case inspect.BytesType():
            return random.randbytes(12)
        case _:
            raise AssertionError(f"teach this generator the type {info}")


def _default_of(field: inspect.Field) -> object:
    return field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()


def map_encrypted(value: Any, convert: Callable[[Any], EncryptedText]) -> Any:
    """Return `value` with every encrypted text in it, at any depth, converted."""
    match value:
        case EncryptedText() | SecretVersion():
            return replace(value, **asdict(convert(value)))
        case msgspec.Struct():
            return replace(value, **map_encrypted(asdict(value), convert))
        case dict():
            return {key: map_encrypted(item, convert) for key, item in value.items()}
        case tuple():
            return tuple(map_encrypted(item, convert) for item in value)
        case _:
            return value
