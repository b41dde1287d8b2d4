"""Tests of which raw ports a node opens, and of its warnings about the others."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
import pytest_asyncio

from reconciler.edge.envoy import process as envoy_module
from reconciler.edge.envoy import supervisor
from reconciler.edge.envoy import tcp_udp_ports as open_ports
from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.process import PREDECESSOR_SUFFIX, EnvoyProcess
from reconciler.fsm.state import State
from reconciler.fsm.state_records import AllocStatus
from reconciler.language.spec import ListenPortSpec, ListenProtocol
from tests.edge.backends import KeepAliveClient, free_port, next_loopback_address
from tests.edge.conftest import new_ingress
from tests.edge.echo_servers import NamedEchoServer, exchange
from tests.edge.nodes import HOST, EdgeNode, start_web_service
from tests.edge.states import (
    FakeLedger,
    service_spec,
    with_alloc,
    with_live_service,
    with_next_index,
)
from tests.support.wait import wait_until

EMPTY_STATE = State()


@pytest.fixture
def ingress() -> IngressConfig:
    """Provide an ingress with exclusive ports, as on a real node."""
    return msgspec.structs.replace(new_ingress(), netns_path="/proc/self/ns/net")


class RawPortService(NamedTuple):
    """A database service behind a raw port, backed by `server`."""

    server: NamedEchoServer
    port: int
    protocol: ListenProtocol = "tcp"

    def state(
        self, before: State = EMPTY_STATE, status: AllocStatus = "healthy", *extra_ports: int
    ) -> State:
        db_spec = msgspec.structs.replace(
            service_spec("db", self.server.endpoint.port),
            listens=tuple(
                ListenPortSpec(protocol=self.protocol, port=port)
                for port in (self.port, *extra_ports)
            ),
        )
        vip = before.services["db"].vip if before.services else next_loopback_address()
        return with_alloc(
            with_live_service(before, db_spec, vip),
            "db-aaaaaa",
            "db",
            self.server.endpoint.ip,
            self.server.endpoint.port,
            status,
        )


@pytest_asyncio.fixture
async def db(node: EdgeNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RawPortService]:
    monkeypatch.setattr(open_ports, "PORT_POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(supervisor, "DRAIN_POLL_INTERVAL_S", 0.05)
    async with NamedEchoServer("db").serve_tcp() as server:
        yield RawPortService(server, free_port(node.ingress.address))


async def is_refused(address: tuple[str, int]) -> bool:
    try:
        _, writer = await asyncio.open_connection(*address)
    except ConnectionRefusedError:
        return True
    except ConnectionResetError:  # the listener closed at this moment
        return False
    writer.close()
    return False


async def wait_until_refused(address: tuple[str, int]) -> None:
    async with asyncio.timeout(60):
        while not await is_refused(address):
            await asyncio.sleep(0.05)


async def test_port_without_healthy_endpoints_closes_after_last_connection(
    node: EdgeNode, db: RawPortService
) -> None:
    address, other_address = (
        (node.ingress.address, port) for port in (db.port, free_port(node.ingress.address))
    )
    node.start(FakeLedger(db.state(EMPTY_STATE, "healthy", other_address[1])))
    await node.wait_until_confirmed()
    client = await asyncio.open_connection(*address)
    assert await exchange(*client, b"x") == b"db:x"
    node.log.write(db.state(node.log.state, "running", other_address[1]))
    await node.wait_until_confirmed()
    await wait_until_refused(other_address)  # proves that open connections were checked
    assert await exchange(*client, b"y") == b"db:y"
    client[1].close()
    await wait_until_refused(address)
    node.log.write(db.state(node.log.state))
    await node.wait_until_confirmed()
    assert not await is_refused(address)


async def test_connection_survives_agent_restart(node: EdgeNode, db: RawPortService) -> None:
    node.start(FakeLedger(db.state()))
    await node.wait_until_confirmed()
    client = await asyncio.open_connection(node.ingress.address, db.port)
    await node.stop()
    assert await exchange(*client, b"x") == b"db:x"
    node.start(node.log)
    await node.wait_until_confirmed()
    assert node.edge.warnings == ()
    assert await exchange(*client, b"y") == b"db:y"
    assert not await is_refused((node.ingress.address, db.port))
    client[1].close()


@pytest.fixture(params=["tcp", "udp"])
def foreign_socket(
    request: pytest.FixtureRequest, node: EdgeNode, db: RawPortService
) -> Iterator[socket.socket]:
    """Bind the database's port as another program would."""
    kind = socket.SOCK_STREAM if request.param == "tcp" else socket.SOCK_DGRAM
    with socket.socket(socket.AF_INET, kind) as program:
        program.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        program.bind((node.ingress.address, db.port))
        if request.param == "tcp":
            program.listen()
        yield program


async def test_port_in_use_by_another_program_warns_and_opens_once_free(
    node: EdgeNode, db: RawPortService, foreign_socket: socket.socket
) -> None:
    protocol: ListenProtocol = "tcp" if foreign_socket.type == socket.SOCK_STREAM else "udp"
    node.start(FakeLedger(db._replace(protocol=protocol).state()))
    await node.wait_until_confirmed()
    await node.wait_until(lambda edge: "another program" not in edge.warnings[0])
    program_name = Path("/proc/self/comm").read_text().strip()
    assert node.edge.warnings == (
        f"{protocol} port {db.port} on {node.ingress.address} is already in use by {program_name}: "
        "db is not reachable there",
    )
    assert node.edge.last_error == ""
    foreign_socket.close()
    await node.wait_until(lambda edge: edge.warnings == ())
    if protocol == "tcp":
        async with asyncio.timeout(60):
            while await is_refused((node.ingress.address, db.port)):
                await asyncio.sleep(0.05)


@pytest.mark.parametrize(
    ("names", "after_crash"), [("https http3", False), ("http https", False), ("http", True)]
)
async def test_occupied_ingress_port_affects_nothing_else_and_opens_once_free(
    node: EdgeNode, names: str, after_crash: bool
) -> None:
    vip, address = next_loopback_address(), node.ingress.address
    web = await start_web_service(vip)
    node.enable_https()
    if after_crash:
        node.start(FakeLedger(web.state))
        await node.wait_until_confirmed()
        await node.envoy.stop()
    with contextlib.ExitStack() as programs:
        for name in names.split():
            protocol, port = node.ingress.ports_by_listener[name]
            if protocol == "tcp":
                programs.enter_context(socket.create_server((address, port)))
            else:
                programs.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((address, port))
        if not after_crash:
            node.start(FakeLedger(web.state))
        await node.wait_until(lambda edge: set(edge.ingress_ports.occupied) == set(names.split()))
        await node.apply_state(with_next_index(web.state))
        await node.wait_until(lambda edge: not edge.last_error)
        pid, caller = node.envoy.pid, KeepAliveClient(vip, web.backend.port, "x")
        assert await caller.request() == (200, "web-aaaaaa")
    await node.wait_until(lambda edge: not edge.ingress_ports.occupied)
    await node.apply_state(with_next_index(node.log.state))
    assert await node.client().request() == await caller.request()
    assert (await node.https_client(HOST, node.authority.cert_pem.decode()).request()).serial
    assert (node.envoy.pid, node.edge.last_error) == (pid, "")


async def test_port_conflict_warning_names_new_owner(node: EdgeNode, db: RawPortService) -> None:
    with socket.create_server((node.ingress.address, db.port)) as program:
        node.start(FakeLedger(db.state()))
        await node.wait_until_confirmed()
        await node.wait_until(lambda edge: "another program" not in edge.warnings[0])
        child = await asyncio.create_subprocess_exec("sleep", "600", pass_fds=[program.fileno()])
    try:
        await node.wait_until(lambda edge: " by sleep: " in edge.warnings[0])
    finally:
        child.kill()
        await child.wait()


async def test_port_conflict_warning_does_not_name_program_on_another_address(
    node: EdgeNode, db: RawPortService
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        # The owner starts first, because the newest processes are searched first.
        for address, program in ((node.ingress.address, "cat"), ("127.255.0.9", "tee")):
            with socket.create_server((address, db.port)) as listener:
                child = await asyncio.create_subprocess_exec(
                    program, stdin=asyncio.subprocess.PIPE, pass_fds=[listener.fileno()]
                )
            stack.push_async_callback(child.wait)
            stack.callback(child.kill)
        node.start(FakeLedger(db.state()))
        await node.wait_until_confirmed()
        await node.wait_until(lambda edge: "another program" not in edge.warnings[0])
        assert " by cat: " in node.edge.warnings[0]


async def test_envoy_upgrade_takes_over_raw_ports_and_keeps_connections(
    node: EdgeNode, db: RawPortService, monkeypatch: pytest.MonkeyPatch
) -> None:
    udp = free_port(node.ingress.address)
    state = db.state()
    (db_spec,) = state.specs.values()
    db_spec = msgspec.structs.replace(
        db_spec, listens=(*db_spec.listens, ListenPortSpec(protocol="udp", port=udp))
    )
    node.start(FakeLedger(with_live_service(state, db_spec, state.services["db"].vip)))
    await node.wait_until_confirmed()
    client = await asyncio.open_connection(node.ingress.address, db.port)
    assert await exchange(*client, b"x") == b"db:x"
    await node.stop()
    before, directory = node.envoy.pid, node.envoy.directory
    monkeypatch.setattr(envoy_module, "DRAIN_TIME_S", 300)  # makes the running Envoy outdated
    node.envoy = EnvoyProcess(directory)
    node.start(node.log)
    running = EnvoyProcess(directory)
    await wait_until(lambda: running.pid not in (None, before))
    assert node.edge.envoy_upgrade_blocked_reason == ""
    assert await exchange(*client, b"y") == b"db:y"
    fresh = await asyncio.open_connection(node.ingress.address, db.port)
    assert await exchange(*fresh, b"z") == b"db:z"
    assert node.edge.warnings == ()
    for _, writer in (client, fresh):
        writer.close()
    await wait_until(
        lambda: (
            not running.create_replacement_in_sibling_directory(
                PREDECESSOR_SUFFIX
            ).directory.exists()
        )
    )
