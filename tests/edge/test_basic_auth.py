"""Tests of routes with `auth`, whose logins come from the cluster's secrets."""

from __future__ import annotations

import base64
import hashlib

import pytest

from reconciler.fsm.state import State
from reconciler.language.spec import Route
from reconciler.pki.basic_auth import parse_basic_auth_logins
from tests.edge.backends import EchoBackend
from tests.edge.helpers import get_with_login
from tests.edge.nodes import HOST, EdgeNode
from tests.edge.states import FakeLedger, service_spec, with_alloc, with_live_service, with_secret

SHA_PASSWORD_HASH = "{SHA}" + base64.b64encode(hashlib.sha1(b"pass:word").digest()).decode()


async def set_admins(node: EdgeNode, value: str) -> State:
    return await node.apply_state(with_secret(node.log.state, "admins", value))


@pytest.mark.slow
async def test_updated_auth_secret_takes_effect_without_deploy(node: EdgeNode) -> None:
    web = await EchoBackend("web").start()
    routes = Route(host=HOST), Route(host=HOST, path="/admin", auth="admins")
    state = with_live_service(State(), service_spec("web", web.port, *routes), "127.77.0.1")
    state = with_alloc(state, "web-1", "web", web.address, web.port)
    try:
        node.start(FakeLedger(state))
        await node.wait_until_confirmed()
        assert (await get_with_login(node, "/admin", "joe:pass:word")).status_code == 401
        state = await set_admins(node, "# the office\njoe:pass:word\n\nann: b \n")
        for path in ("/admin", "/admin/deep/a.css"):
            denied = await get_with_login(node, path)
            assert denied.status_code == 401
            assert denied.headers["www-authenticate"] == (
                'Basic realm="Restricted", charset="UTF-8"'
            )
            assert (await get_with_login(node, path, "joe:pass:word")).status_code == 200
        assert (await get_with_login(node, "/admin", "joe:pass")).status_code == 401
        assert (await get_with_login(node, "//%61dmin", "joe:pass:word")).status_code == 307
        assert (await get_with_login(node, "/")).status_code == 200
        assert list(node.logins.warnings(state)) == []
        state = await set_admins(node, f"ann:{SHA_PASSWORD_HASH}\njoe:$apr1$a$b")
        assert [
            (await get_with_login(node, "/admin", f"{user}:pass:word")).status_code
            for user in ("joe", "ann")
        ] == [401, 200]
        (warning,) = node.logins.warnings(state)
        assert warning.startswith(
            "secret admins, used by a route's `auth`: line 2 has an unsupported password hash"
        )
        await set_admins(node, "a slip")
        assert (await get_with_login(node, "/admin", "ann:pass:word")).status_code == 401
        assert (await get_with_login(node, "/admin", "nobody:")).status_code == 401
    finally:
        await web.kill_node()


@pytest.mark.parametrize(
    ("text", "users", "problem"),
    [
        ("joe:pass:word", ("joe:" + SHA_PASSWORD_HASH,), ""),
        ("\r\n joe:x\r\njoe:pass:word \r\n", ("joe:" + SHA_PASSWORD_HASH,), ""),
        ("pass", (), "line 1 is not USER:PASSWORD"),
        ("joe:\n:x", (), "line 1 is not USER:PASSWORD"),
        ("", (), "it contains no users"),
        ("a:$2y$05$abc", (), "line 1 has an unsupported password hash"),
    ],
)
def test_login_file_is_parsed_leniently_and_reports_bad_lines(
    text: str, users: tuple[str, ...], problem: str
) -> None:
    logins = parse_basic_auth_logins(text)
    assert logins.users == users
    assert "".join(logins.problems[:1]).startswith(problem)
