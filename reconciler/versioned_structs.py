"""Backward-compatible structs for all data that is stored, or sent between versions.

Data that a released version wrote must stay readable permanently, and during an upgrade older nodes
read what newer nodes write. A field that is added later therefore has a default, and is encoded
only if its value differs. A class's original fields are always encoded, byte for byte as before.
"""

from __future__ import annotations

import annotationlib
from functools import cache, partial
from itertools import repeat
from types import NoneType
from typing import Any, Literal, NamedTuple, cast, get_args, get_origin, get_type_hints

import msgspec
from msgspec.structs import force_setattr

from reconciler.errors import Unprocessable
from reconciler.version import VERSION

FORMAT = 23
"""The data format that this version reads and writes. Incremented by each release that extends a
stored value, a command or an event. The first release, 4bf61da, has format 1.
"""
OLDEST_PEER_FORMAT = 18
"""The data format of the oldest version that may share a cluster with this one. Stored data of
every format stays readable.
"""

UPGRADE_HINT = f"upgrade this node, which runs {VERSION}; the data was written by a newer version"

DECODE_ERRORS = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""The exceptions that msgspec raises for corrupt or foreign bytes. Invalid UTF-8 raises Python's
own error.
"""


class UndecodableDataError(Unprocessable):
    """This version cannot decode stored data.

    The data must never be skipped, or this node's state would diverge from the other nodes'.
    """

    problem_type = "undecodable"


class _AddedField[T]:
    """A marker for a struct field that a later release added. It holds the field's default and the
    data format version that introduced it.
    """

    def __init__(self, since: int, default: T) -> None:
        self.since = since
        self.default = default

    @property
    def has_singleton_default(self) -> bool:
        """Return whether equal values of the default are always the same Python object.

        Mutable collections count too, because msgspec recognizes them as defaults by itself.
        """
        value: object = self.default
        if isinstance(value, int):
            return 0 <= value <= 256
        return value is None or value in ("", b"", ()) or isinstance(value, dict | list | set)


def added_in_format[T](since: int, default: T) -> T:
    """Declare a struct field that was added in data format version `since`, with its default:
    `stop_signal: str = added_in_format(2, "")`.

    Choose the default so that data stored without the field keeps its meaning. `since` is the first
    format that must understand a non-default value.
    """
    return cast(T, _AddedField(since, default))


def ignorable_by_older_nodes[T](default: T) -> T:
    """Declare an added struct field that every older node may drop, with its default.

    Never use it for a field of a spec, because older nodes reject unknown spec fields.
    """
    return cast(T, _AddedField(1, default))


_literal_value_formats: dict[tuple[object, object], int] = {}


def register_added_literal_values(kind: object, since: int, *values: str) -> None:
    """Record that these values of a `Literal` type were introduced in data format version `since`,
    so older nodes cannot read them.
    """
    assert set(values) <= set(get_args(kind))
    _literal_value_formats.update({(kind, value): since for value in values})


class _StoredMeta(msgspec.StructMeta):
    """The metaclass that omits the defaults of added fields, but always encodes original fields.

    msgspec omits defaults for a whole class or not at all. It never omits a default that comes from
    a factory (except `list`, `dict` and `set`), so original fields get a factory. A class that sets
    `omit_defaults` itself omits all defaults, as it always did. The class keyword `since` is the
    format that introduced the class, if it is a member of a union such as commands or events.
    """

    __later__: dict[str, _AddedField[Any]]
    __since__: int
    __sparse__: bool

    def __new__(
        mcs,
        name: str,
        bases: tuple[type, ...],
        namespace: dict[str, Any],
        /,
        since: int = 1,
        **config: Any,
    ) -> _StoredMeta:
        stored_bases = [base for base in bases if isinstance(base, _StoredMeta)]
        sparse = config.get("omit_defaults", any(base.__sparse__ for base in stored_bases))
        added_fields = {
            field: added for base in stored_bases for field, added in base.__later__.items()
        }
        for field in _read_annotations(namespace):
            value = namespace.get(field, msgspec.NODEFAULT)
            if isinstance(value, _AddedField):
                added_fields[field], namespace[field] = value, value.default
            elif value is not msgspec.NODEFAULT and not sparse:
                namespace[field] = msgspec.field(default_factory=_constant_factory(value))
        non_singleton_defaults = {
            field: added.default
            for field, added in added_fields.items()
            if not added.has_singleton_default
        }
        if non_singleton_defaults:
            namespace["__post_init__"] = _make_default_normalizer(non_singleton_defaults)
        namespace |= {"__later__": added_fields, "__since__": since, "__sparse__": sparse}
        config["omit_defaults"] = True
        return super().__new__(mcs, name, bases, namespace, **config)


def _read_annotations(namespace: dict[str, Any]) -> dict[str, Any]:
    """Return the annotations of a class body, which are deferred unless its module imports
    `annotations` from `__future__`.
    """
    if annotate := annotationlib.get_annotate_from_class_namespace(namespace):
        return annotationlib.call_annotate_function(annotate, annotationlib.Format.FORWARDREF)
    return cast(dict[str, Any], namespace.get("__annotations__", {}))


def _constant_factory(value: Any) -> Any:
    """Return a factory for `value` that copies it on each call if it is mutable."""
    if isinstance(value, dict | list | set):
        return partial(type(value), value)
    return repeat(value).__next__


def _make_default_normalizer(defaults: dict[str, object]) -> Any:
    """Return a `__post_init__` that replaces values equal to their default with the default object.

    msgspec compares by identity when it decides whether to omit a default.
    """

    def __post_init__(self: msgspec.Struct) -> None:
        for field, default in defaults.items():
            value = getattr(self, field)
            if value is not default and value == default and type(value) is type(default):
                force_setattr(self, field, default)

    return __post_init__


class VersionedStruct(msgspec.Struct, metaclass=_StoredMeta, frozen=True):
    """The base class of all structs that another version of mill may read."""


def copy_shared_fields(
    source: msgspec.Struct, kind: type[msgspec.Struct], *exclude: str
) -> dict[str, Any]:
    """Return the fields of `source` that `kind` also has by name, except those in `exclude`."""
    return {
        name: getattr(source, name)
        for name in _shared_field_names(type(source), kind)
        if name not in exclude
    }


@cache
def _shared_field_names(
    source_type: type[msgspec.Struct], target_type: type[msgspec.Struct]
) -> tuple[str, ...]:
    return tuple(
        name for name in source_type.__struct_fields__ if name in target_type.__struct_fields__
    )


class DataFormatRequirement(NamedTuple):
    """The oldest data format version that a node must support to read a value, and the class or
    field that requires that version.
    """

    format: int
    feature: str = ""


BASE_REQUIREMENT = DataFormatRequirement(1)


def min_data_format_version_for(value: object) -> DataFormatRequirement:
    """Return the oldest data format version that a node must support to read `value`, and the
    feature that requires it.

    Returns `BASE_REQUIREMENT` if that is format 1.
    """
    match value:
        case VersionedStruct():
            kind = type(value)
            class_requirement = DataFormatRequirement(kind.__since__, kind.__name__)
            return _highest_requirement(
                [
                    class_requirement,
                    *(
                        _field_requirement(field, getattr(value, field.name))
                        for field in _versioned_fields(kind)
                    ),
                ]
            )
        case tuple():
            return _highest_requirement([min_data_format_version_for(item) for item in value])
        case dict():
            return _highest_requirement(
                [min_data_format_version_for(item) for item in value.values()]
            )
        case _:
            return BASE_REQUIREMENT


def _highest_requirement(requirements: list[DataFormatRequirement]) -> DataFormatRequirement:
    highest = max(
        requirements, key=lambda requirement: requirement.format, default=BASE_REQUIREMENT
    )
    return highest if highest.format > 1 else BASE_REQUIREMENT


class _VersionedField(NamedTuple):
    name: str
    since: int
    default: object
    values: dict[object, int]


def _field_requirement(field: _VersionedField, value: object) -> DataFormatRequirement:
    if isinstance(value, str) and value in field.values:
        return DataFormatRequirement(field.values[value], f'{field.name} = "{value}"')
    inner = min_data_format_version_for(value)
    if field.since > inner.format and value != field.default:
        return DataFormatRequirement(field.since, field.name)
    return inner


@cache
def _versioned_fields(kind: type[VersionedStruct]) -> tuple[_VersionedField, ...]:
    """Return the fields of a struct class whose values may need a newer data format version than
    the first.

    Cached, because every command is checked before it enters the Raft log.
    """
    types = get_type_hints(kind)
    versioned = []
    for field in msgspec.structs.fields(kind):
        added = kind.__later__.get(field.name, _AddedField(1, None))
        type_ = types[field.name]
        values = {
            value: since
            for (literal, value), since in _literal_value_formats.items()
            if literal in (type_, *get_args(type_))
        }
        if added.since > 1 or values or not _is_struct_free(type_):
            versioned.append(_VersionedField(field.name, added.since, added.default, values))
    return tuple(versioned)


def _is_struct_free(type_: object) -> bool:
    """Return whether a value of this type can never contain a struct."""
    if get_origin(type_) is Literal or type_ in (str, int, float, bool, bytes, NoneType, ...):
        return True
    return bool(get_args(type_)) and all(map(_is_struct_free, get_args(type_)))
