"""Filter chains share their Lua scripts, so that Envoy runs only one interpreter per script."""

from envoy.config.listener.v3 import listener_pb2
from envoy.extensions.filters.http.lua.v3 import lua_pb2
from envoy.extensions.filters.network.http_connection_manager.v3 import http_connection_manager_pb2

from reconciler.edge.envoy.lua_sharing import share_lua_interpreters


def test_script_inside_a_packed_connection_manager_gets_the_shared_interpreter() -> None:
    script = lua_pb2.Lua(default_source_code={"inline_string": "function envoy_on_request() end"})
    manager = http_connection_manager_pb2.HttpConnectionManager()
    manager.http_filters.add().typed_config.Pack(script)
    listener = listener_pb2.Listener()
    packed = listener.filter_chains.add().filters.add().typed_config
    packed.Pack(manager)
    share_lua_interpreters(listener)
    assert packed.Unpack(manager)
    shared_vm_id = bytes([9 << 3 | 2, 4]) + b"mill"  # field 9, a string of four bytes
    assert manager.http_filters[0].typed_config.value == script.SerializeToString() + shared_vm_id
