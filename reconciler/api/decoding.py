"""Decode responses so that a client works with an older or newer server.

- An unknown field is ignored.
- A missing field gets its default, or else an empty value: "", 0, False, None, an empty collection,
  or a struct of empty values.
- An unknown `Literal` value, such as a new status, is kept. Code that displays such a field must
  therefore accept any string.

A value of the wrong type is still an error.
"""

from __future__ import annotations

from functools import cache
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

import msgspec


def decode_response[T](body: bytes | str, kind: type[T]) -> T:
    """Decode a JSON response as `kind`. Raises msgspec.DecodeError if it does not fit."""
    if not isinstance(kind, UnionType):  # msgspec cannot choose between untagged structs
        try:
            return msgspec.json.decode(body, type=kind)
        except msgspec.ValidationError:
            pass
    return convert_response(msgspec.json.decode(body), kind)


def convert_response[T](value: object, kind: type[T]) -> T:
    """Convert decoded JSON, such as an event's `data`, by the rules of `decode_response`."""
    converted: T = _convert(value, kind)
    return converted


def _convert(value: object, kind: Any) -> Any:
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin in (Union, UnionType):
        if value is None and NoneType in arguments:
            return None
        options = [option for option in arguments if option not in (NoneType, msgspec.UnsetType)]
        if len(options) == 1:
            return _convert(value, options[0])
        if isinstance(value, dict) and all(map(_is_struct, options)):
            return _convert(value, min(options, key=lambda option: _count_missing(value, option)))
    elif origin is Literal and isinstance(value, str):
        return value
    elif origin in (tuple, list) and isinstance(value, list) and arguments[1:] in ((), (...,)):
        return origin(_convert(item, arguments[0]) for item in value)
    elif origin is dict and isinstance(value, dict):
        return {_convert(k, arguments[0]): _convert(v, arguments[1]) for k, v in value.items()}
    elif _is_struct(kind) and isinstance(value, dict):
        return _convert_struct(value, kind)
    return msgspec.convert(value, kind)


def _convert_struct(value: dict[str, object], kind: type[msgspec.Struct]) -> msgspec.Struct:
    fields = {}
    for field in _list_fields(kind):
        item = value.get(field.encode_name)
        if item is not None or (field.encode_name in value and NoneType in get_args(field.type)):
            fields[field.name] = _convert(item, field.type)
        elif field.required:
            fields[field.name] = _make_empty_value(field.type)
    return kind(**fields)


def _make_empty_value(kind: Any) -> object:
    origin = get_origin(kind)
    if origin in (Union, UnionType):
        return None if NoneType in get_args(kind) else _make_empty_value(get_args(kind)[0])
    if origin is Literal:
        return ""
    return _convert_struct({}, kind) if _is_struct(kind) else (origin or kind)()


def _count_missing(value: dict[str, object], kind: type[msgspec.Struct]) -> int:
    return sum(field.required and field.encode_name not in value for field in _list_fields(kind))


def _is_struct(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


@cache
def _list_fields(kind: type[msgspec.Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    return msgspec.structs.fields(kind)  # evaluates the annotations, which is slow
