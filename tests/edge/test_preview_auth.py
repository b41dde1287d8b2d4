"""Tests of the password that `mill git previews --auth` puts on the routes of previews."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Preview, PreviewSettings, VolumeBackups, VolumeRecord
from reconciler.language.spec import HeaderField, Route
from tests.edge.backends import EchoBackend
from tests.edge.helpers import get_with_login
from tests.edge.nodes import HOST, EdgeNode
from tests.edge.states import FakeLedger, service_spec, with_alloc, with_live_service, with_secret


async def test_password_covers_every_route_of_running_preview_until_it_is_removed(
    node: EdgeNode, web: EchoBackend
) -> None:
    routes = (
        Route(host=HOST),
        Route(host=HOST, path="/own", auth="branch"),
        Route(host=HOST, path="/old", redirect="/"),
    )
    state = with_live_service(State(), service_spec("web", web.port, *routes), "127.77.0.1")
    state = with_alloc(state, "web-1", "web", web.address, web.port)
    state = with_secret(with_secret(state, "team", "joe:pw"), "branch", "eve:pw")
    state = replace(
        state,
        services={"web": replace(state.services["web"], owner="shop-a")},
        preview_sources={"shop-a": Preview(parent_source="shop", ref="refs/heads/a", slug="a")},
        previews={"shop": PreviewSettings(host="example.com")},
    )
    node.start(FakeLedger(state))
    await node.wait_until_confirmed()
    assert (await get_with_login(node, "/")).status_code == 200

    protected = {"shop": PreviewSettings(host="example.com", auth="team")}
    state = await node.apply_state(replace(state, index=state.index + 1, previews=protected))
    for path in ("/", "/own", "/old", "//a%2Fb"):
        for login in ("", "eve:pw"):
            assert (await get_with_login(node, path, login)).status_code == 401
    for path in ("/", "/own"):
        assert "authorization" not in (await get_with_login(node, path, "joe:pw")).json()["headers"]

    state = await node.apply_state(with_secret(state, "team", "no login"))
    assert (await get_with_login(node, "/", "joe:pw")).status_code == 401
    (warning,) = node.logins.warnings(state)
    assert warning.startswith("secret team, used by the previews of shop: line 1")

    await node.apply_state(replace(state, index=state.index + 1, previews={}))
    assert (await get_with_login(node, "/")).status_code == 404


async def test_preview_is_not_indexed_and_serves_copied_data_only_behind_a_password(
    node: EdgeNode, web: EchoBackend
) -> None:
    routes = (
        Route(host=HOST, headers=(HeaderField("x-robots-tag", "all"),)),
        Route(host=HOST, path="/own", auth="branch"),
    )
    state = with_live_service(State(), service_spec("web", web.port, *routes), "127.77.0.1")
    state = with_alloc(state, "web-1", "web", web.address, web.port)
    state = with_secret(with_secret(state, "team", "joe:pw"), "branch", "eve:pw")
    state = replace(state, services={"web": replace(state.services["web"], owner="shop-a")})
    node.start(FakeLedger(state))
    await node.wait_until_confirmed()
    assert (await get_with_login(node, "/")).headers["x-robots-tag"] == "all"

    async def change(**fields: object) -> None:
        nonlocal state
        state = await node.apply_state(replace(state, index=state.index + 1, **fields))

    await change(
        preview_sources={"shop-a": Preview(parent_source="shop", ref="refs/heads/a", slug="a")},
        previews={"shop": PreviewSettings(host="example.com")},
        volumes={"rows-a": VolumeRecord(name="rows-a", preview="shop-a", made_ms=2)},
        backups={"rows-a": VolumeBackups(made_ms=1)},  # an earlier preview of the branch had a copy
    )
    for path, login in (("/", ""), ("/own", "eve:pw")):
        response = await get_with_login(node, path, login)
        assert (response.status_code, response.headers["x-robots-tag"]) == (200, "noindex")

    await change(backups={"rows-a": VolumeBackups(made_ms=2)})
    for login in ("", "joe:pw", "eve:pw"):
        assert (await get_with_login(node, "/", login)).status_code == 401
    assert (await get_with_login(node, "/own", "eve:pw")).status_code == 200

    await change(previews={"shop": PreviewSettings(host="example.com", auth="team")})
    assert (await get_with_login(node, "/", "joe:pw")).status_code == 200
