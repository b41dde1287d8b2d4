"""When the edge ends connections to a container instead of keeping them."""

from __future__ import annotations

import asyncio

import pytest
from envoy.extensions.upstreams.http.v3.http_protocol_options_pb2 import HttpProtocolOptions
from structlog.testing import capture_logs

from reconciler.edge.envoy.upstreams import build_http_cluster
from reconciler.edge.replaced_connections import ReplacedConnectionCloser, _has_answered_call
from reconciler.edge.routing_table import services_whose_requests_wait_for_a_backend
from reconciler.net.netns import NodeNetworkLayout
from reconciler.net.tcp_sockets import TcpConnection
from tests.executor.virtual_time import enable_virtual_time
from tests.plan.watched_release import ALLOCS, WEB, edit_release


@pytest.mark.parametrize(("keep_alive", "limit"), [(True, 0), (False, 1)])
def test_connection_without_keep_alive_carries_one_request(keep_alive, limit):
    cluster = build_http_cluster("web", "http", keep_alive=keep_alive)
    (packed,) = cluster.typed_extension_protocol_options.values()
    options = HttpProtocolOptions.FromString(packed.value).common_http_protocol_options
    assert options.max_requests_per_connection.value == limit


@pytest.mark.parametrize(
    ("edits", "warned"), [({}, {ALLOCS["standby"]}), ({"state.specs": {}}, set())]
)
async def test_missing_namespace_is_logged_for_a_standby_with_a_known_spec(edits, warned):
    enable_virtual_time()
    layout = NodeNetworkLayout("absent", "node-1", 1)
    closer = ReplacedConnectionCloser(layout)
    closer.update(edit_release({"standby.address": layout.subnet.replace("0/24", "9")} | edits))
    with capture_logs() as logs, pytest.raises(TimeoutError):
        await asyncio.wait_for(closer.run(), WEB.stop_timeout_ms / 1000 + 1.5)
    assert {line["alloc"] for line in logs if line["event"] == "connections_not_ended"} == warned


@pytest.mark.parametrize(("switch_s", "reset_s"), [(0, 11), (15, 26), (999, 41)])
async def test_resets_wait_for_a_slow_envoy_but_not_forever(switch_s, reset_s):
    enable_virtual_time()
    layout = NodeNetworkLayout("absent", "node-1", 1)
    closer = ReplacedConnectionCloser(layout)
    closer.envoy_is_current.clear()
    closer.update(edit_release({"standby.address": layout.subnet.replace("0/24", "9")}))
    switch = asyncio.get_running_loop().call_later(switch_s, closer.envoy_is_current.set)
    task = asyncio.create_task(closer.run())
    with capture_logs() as attempts:
        await asyncio.sleep(reset_s - 0.5)
        assert not attempts
        await asyncio.sleep(1)
        assert attempts
    switch.cancel()
    task.cancel()


@pytest.mark.parametrize(
    ("peer", "callers", "is_closed"),
    [("10.0.1.1", None, True), ("10.0.1.1", {"10.0.1.7"}, False), ("10.0.1.7", {"10.0.1.7"}, True)],
)
def test_upload_through_the_ingress_keeps_its_connection(peer, callers, is_closed):
    connection = TcpConnection(("10.0.1.9", 80), (peer, 4000), 0.5, 0.5, False, 0, b"")
    assert _has_answered_call(5, callers, connection) is is_closed


@pytest.mark.parametrize(("failures", "held"), [(0, set()), (1, {"web"})])
def test_default_watch_holds_requests_from_the_first_crash(failures, held):
    state = edit_release({"web.change.default_watch_ms": 60_000, "web.failures": failures})
    assert services_whose_requests_wait_for_a_backend(state) == held
