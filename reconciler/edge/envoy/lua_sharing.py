"""Make Envoy load each Lua script once for each thread, instead of once for each filter chain.

Every certificate adds up to ten filter chains. The scripts stay inside their filters: a script in
the route configuration can be hidden by a route's own settings, which would skip its check.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from envoy.extensions.filters.http.lua.v3 import lua_pb2
from google.protobuf import any_pb2, descriptor_pool, message_factory
from google.protobuf.message import Message

_SHARED_VM_ID = b"\x4a\x04mill"
"""`shared_vm_id: "mill"`, field 9 of the Lua filter, which xds-protos lacks. A TypedStruct could
name the field, but Envoy would convert every script from JSON again for each chain.
"""


def share_lua_interpreters(message: Any) -> None:
    """Let all Lua filters within `message` that have the same script share its interpreter."""
    if not isinstance(message, any_pb2.Any):
        for child in _iter_children(message):
            share_lua_interpreters(child)
    elif message.Is(lua_pb2.Lua.DESCRIPTOR):
        message.value += _SHARED_VM_ID
    elif message.value:
        descriptor = descriptor_pool.Default().FindMessageTypeByName(message.TypeName())
        content = message_factory.GetMessageClass(descriptor).FromString(message.value)
        share_lua_interpreters(content)
        # A restarted agent must produce the same bytes, or Envoy would load every chain again.
        message.value = content.SerializeToString(deterministic=True)


def _iter_children(message: Any) -> Iterator[Message]:
    for field, value in message.ListFields():
        if isinstance(value, Message):
            yield value
        elif isinstance(value, Mapping):
            yield from (item for item in value.values() if isinstance(item, Message))
        elif field.message_type is not None:
            yield from value
