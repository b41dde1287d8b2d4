"""Node membership and tokens: joining, draining, removal, and token creation, use
and revocation.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_tokens import MAX_SIGN_INS_PER_USER
from reconciler.fsm.codec import decode_state_snapshot, encode_state_snapshot
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state_records import DeployFailure, EncryptedClusterCa, Token
from reconciler.versioned_structs import FORMAT
from tests.fsm.machine import FsmDriver, make_cluster, make_service

HOUR_MS = 3_600_000


def create_join_token(
    machine: FsmDriver, name: str = "t-join", uses: int = 1, lifetime_ms: int = HOUR_MS
) -> str:
    assert not machine.submit(
        c.CreateToken(
            Token(
                id=name,
                sha256=f"{len(machine.state.tokens):064x}",
                role="join",
                uses=uses,
                expires_ms=machine.now_ms + lifetime_ms,
            )
        )
    )
    return name


def make_join_command(token: str, name: str = "m-1", key: str = "a", ip: str = "") -> c.JoinNode:
    ip = ip or f"10.0.0.{name[-1]}"
    return c.JoinNode(
        token=token,
        key_sha256=key * 64,
        name=name,
        api=f"{ip}:4400",
        agent=f"{ip}:4402",
        log=f"{ip}:4401",
        cpu_milli=1_000,
        memory_bytes=1_000_000_000,
        format=FORMAT,
    )


def last_note(machine: FsmDriver) -> ClusterEventData:
    """Return the newest cluster event, which must be a note."""
    data = machine.state.events[-1][-1].data
    assert isinstance(data, ClusterEventData)
    return data


# -- joining ---------------------------------------------------------------------------------


def test_joined_node_gets_smallest_free_number_and_starts_down() -> None:
    machine = make_cluster()
    assert not machine.submit(c.RemoveNode("node-2"))
    assert not machine.submit(make_join_command(create_join_token(machine)))
    node = machine.state.nodes["m-1"]
    assert (node.number, node.status, node.log) == (2, "down", "10.0.0.1:4401")
    assert machine.state.tokens["t-join"].joined == ("a" * 64,)
    assert last_note(machine) == ClusterEventData(
        kind="node_joined", subject="m-1", node="m-1", message="with token t-join"
    )


def test_repeated_join_consumes_no_token_use() -> None:
    machine = make_cluster()
    token = create_join_token(machine)
    assert not machine.submit(make_join_command(token))
    before = machine.state
    assert not machine.submit(make_join_command(token))
    assert machine.state.nodes == before.nodes
    assert machine.state.tokens == before.tokens
    assert machine.state.events == before.events
    assert not machine.submit(make_join_command(token, ip="10.0.0.9"))
    assert machine.state.nodes["m-1"].api == "10.0.0.9:4400"
    assert machine.state.nodes["m-1"].number == before.nodes["m-1"].number


def test_join_with_duplicate_name_key_or_address_is_rejected() -> None:
    machine = make_cluster()
    token = create_join_token(machine, uses=9)
    assert not machine.submit(make_join_command(token, "m-1", "a"))
    assert not machine.submit(make_join_command(token, "m-2", "b"))
    nodes = machine.state.nodes
    assert "m-1 is already used" in machine.submit(make_join_command(token, "m-1", "b"))
    assert "node-1 is already used" in machine.submit(make_join_command(token, "node-1", "c"))
    assert "already joined as m-1" in machine.submit(make_join_command(token, "m-3", "a"))
    assert "already used by m-1" in machine.submit(
        make_join_command(token, "m-3", "c", ip="10.0.0.1")
    )
    assert machine.state.nodes == nodes
    assert len(machine.state.tokens[token].joined) == 2


def test_join_token_admits_only_its_number_of_uses() -> None:
    machine = make_cluster()
    token = create_join_token(machine, uses=2)
    assert not machine.submit(make_join_command(token, "m-1", "a"))
    assert not machine.submit(make_join_command(token, "m-2", "b"))
    assert "no uses left: 2 of 2" in machine.submit(make_join_command(token, "m-3", "c"))
    assert not machine.submit(make_join_command(token, "m-2", "b"))


def test_removed_node_cannot_rejoin_with_used_token() -> None:
    machine = make_cluster()
    token = create_join_token(machine)
    assert not machine.submit(make_join_command(token))
    assert not machine.submit(c.RemoveNode("m-1"))
    assert "no uses left" in machine.submit(make_join_command(token))
    assert not machine.submit(make_join_command(create_join_token(machine, "t-new")))


def test_expired_revoked_or_non_join_token_is_rejected() -> None:
    machine = make_cluster()
    token = create_join_token(machine, lifetime_ms=5_000)
    machine.now_ms += 5_000
    assert "expired" in machine.submit(make_join_command(token))
    token = create_join_token(machine, "t-gone")
    assert not machine.submit(c.RevokeToken(token))
    assert "revoked" in machine.submit(make_join_command(token))
    assert "join token not found" in machine.submit(make_join_command("root"))
    assert "m-1" not in machine.state.nodes


@pytest.mark.parametrize("name", ["", "-a", "a-", "A", "a.b", "a" * 64, "a\n", "é", "a_b"])
def test_node_name_must_be_valid_dns_label(name: str) -> None:
    machine = make_cluster()
    assert "invalid node name" in machine.submit(
        replace(make_join_command(create_join_token(machine)), name=name)
    )
    assert not machine.submit(replace(make_join_command("t-join"), name="a" * 63))


def test_empty_key_digest_cannot_impersonate_bootstrap_node() -> None:
    machine = make_cluster()
    assert "SHA-256" in machine.submit(
        replace(make_join_command(create_join_token(machine), "node-1"), key_sha256="")
    )


def test_254th_node_is_rejected() -> None:
    machine = make_cluster(1)
    token = create_join_token(machine, uses=253, lifetime_ms=HOUR_MS)
    for number in range(2, 254):
        assert not machine.submit(
            replace(
                make_join_command(token, f"m-{number}", ip=f"10.0.1.{number}"),
                key_sha256=f"{number:064x}",
            )
        )
    assert machine.state.nodes["m-253"].number == 253
    assert "253 nodes" in machine.submit(make_join_command(token, "one-more", "f", ip="10.9.9.9"))


# -- removal and draining --------------------------------------------------------------------------


def test_removing_node_with_allocs_is_rejected_and_lists_them() -> None:
    machine = make_cluster(2)
    machine.deploy(make_service(replicas=5))
    rejection = machine.submit(c.RemoveNode("node-1"))
    assert "web-" in rejection
    assert "and 2 more" in rejection
    assert not machine.submit(c.SetNodeStatus("node-1", "down", "gone"))
    assert not machine.submit(c.RemoveNode("node-1"))
    assert last_note(machine).kind == "node_removed"
    assert list(machine.state.nodes) == ["node-2"]


def test_removing_node_that_a_deploy_plans_to_use_is_rejected() -> None:
    machine = make_cluster(2)
    deploy = machine.start_deploy(make_service())
    assert machine.submit(c.RemoveNode("node-1")) == (
        f"cannot remove the node: deploy {deploy} is about to start a container on node-1"
    )
    assert not machine.submit(c.RollBackDeploy(deploy, DeployFailure(reason="so")))
    assert not machine.submit(c.EndRollback(deploy, "rolled_back"))
    assert not machine.submit(c.RemoveNode("node-1"))


def test_last_node_cannot_be_removed() -> None:
    machine = make_cluster(1)
    assert "last node" in machine.submit(c.RemoveNode("node-1"))


def test_draining_node_accepts_no_allocs_until_undrained() -> None:
    machine = make_cluster(1)
    deploy = machine.start_deploy(make_service())
    assert not machine.submit(c.DrainNode("node-1"))
    assert last_note(machine) == ClusterEventData(
        kind="node_draining", subject="node-1", node="node-1"
    )
    schedule = c.ScheduleAlloc(alloc="web-x", service="web", node="node-1", slot=0, deploy=deploy)
    assert "not ready" in machine.submit(schedule)
    assert "already" in machine.submit(c.DrainNode("node-1"))
    assert not machine.submit(c.UndrainNode("node-1"))
    assert last_note(machine).kind == "node_undrained"
    assert not machine.submit(schedule)
    assert "not draining" in machine.submit(c.UndrainNode("node-1"))


def test_allocs_on_draining_node_stay_live() -> None:
    machine = make_cluster(1)
    machine.deploy(make_service())
    before = machine.state.allocations
    machine.submit(c.DrainNode("node-1"))
    assert machine.state.allocations == before


def test_draining_node_is_still_draining_after_coming_back() -> None:
    machine = make_cluster()
    machine.submit(c.DrainNode("node-1"))
    assert not machine.submit(c.SetNodeStatus("node-1", "down"))
    assert not machine.submit(c.SetNodeStatus("node-1", "ready", "it answers again"))
    assert machine.state.nodes["node-1"].status == "draining"
    assert "already" in machine.submit(c.SetNodeStatus("node-1", "ready"))
    machine.submit(c.SetNodeStatus("node-1", "down"))
    machine.submit(c.UndrainNode("node-1"))
    assert machine.state.nodes["node-1"].status == "down"
    machine.submit(c.DrainNode("node-1"))
    assert machine.state.nodes["node-1"].status == "down"
    assert machine.submit(c.SetNodeStatus("node-2", "draining"))


@pytest.mark.parametrize("command", [c.DrainNode("x"), c.UndrainNode("x"), c.RemoveNode("x")])
def test_command_for_unknown_node_reports_its_name(command: c.AnyCommand) -> None:
    assert make_cluster().submit(command) == "node x not found"


def test_reregistered_node_keeps_raft_address_and_drain() -> None:
    machine = make_cluster()
    register = c.RegisterNode(
        name="node-1",
        number=1,
        api="a:1",
        agent="a:2",
        cpu_milli=1,
        memory_bytes=1,
        log="a:3",
        format=FORMAT,
    )
    machine.submit(c.DrainNode("node-1"))
    assert not machine.submit(register)
    assert not machine.submit(replace(register, log=""))
    node = machine.state.nodes["node-1"]
    assert (node.log, node.draining, node.status) == ("a:3", True, "draining")


# -- tokens ----------------------------------------------------------------------------------


def test_created_token_gets_log_time_and_event_omits_its_secret() -> None:
    machine = make_cluster()
    token = Token(
        id="t-1", sha256="5" * 64, role="deploy", services=("api", "web"), at_ms=7, joined=("x",)
    )
    assert not machine.submit(c.CreateToken(token))
    stored = machine.state.tokens["t-1"]
    assert stored == replace(token, at_ms=machine.state.time_ms, joined=())
    assert last_note(machine) == ClusterEventData(
        kind="token_created", subject="t-1", message="deploy, for api, web"
    )
    assert "already" in machine.submit(c.CreateToken(replace(token, sha256="6" * 64)))
    assert "used by another token" in machine.submit(c.CreateToken(replace(token, id="t-2")))


@pytest.mark.parametrize(
    ("token", "rejection"),
    [
        (Token(id="t", sha256="x"), "digest"),
        (Token(id="", sha256="5" * 64), "already"),
        (
            Token(id="t", sha256="5" * 64, role="read", services=("web",)),
            "cannot be limited to services",
        ),
        (Token(id="t", sha256="5" * 64, role="join", expires_ms=10**15), "1 to 253 uses"),
        (Token(id="t", sha256="5" * 64, role="join", uses=1), "an expiry time"),
        (Token(id="t", sha256="5" * 64, expires_ms=1), "in the past"),
    ],
)
def test_invalid_token_is_rejected(token: Token, rejection: str) -> None:
    machine = make_cluster()
    assert rejection in machine.submit(c.CreateToken(token))
    assert list(machine.state.tokens) == ["root"]


def test_last_permanent_admin_token_cannot_be_revoked() -> None:
    machine = make_cluster()
    assert "last admin" in machine.submit(c.RevokeToken("root"))
    machine.submit(
        c.CreateToken(Token(id="t-day", sha256="5" * 64, expires_ms=machine.now_ms + HOUR_MS))
    )
    assert "last admin" in machine.submit(c.RevokeToken("root"))
    machine.submit(c.CreateToken(Token(id="t-2", sha256="6" * 64)))
    assert not machine.submit(c.RevokeToken("root"))
    assert last_note(machine) == ClusterEventData(
        kind="token_revoked", subject="root", message="admin"
    )
    assert "token root not found" in machine.submit(c.RevokeToken("root"))
    assert not machine.submit(c.RevokeToken("t-day"))


def test_trim_removes_expired_tokens() -> None:
    machine = make_cluster()
    create_join_token(machine, lifetime_ms=5_000)
    create_join_token(machine, "t-later")
    machine.now_ms += 60_000
    machine.submit(c.Trim(machine.now_ms))
    assert sorted(machine.state.tokens) == ["root", "t-later"]


def test_token_count_is_limited() -> None:
    machine = make_cluster()
    for number in range(999):
        assert not machine.submit(
            c.CreateToken(Token(id=f"t-{number}", sha256=f"{number + 1:064x}"))
        )
    assert "1000 tokens" in machine.submit(c.CreateToken(Token(id="t-x", sha256="f" * 64)))


def test_cluster_ca_is_set_once_and_survives_snapshot() -> None:
    machine = make_cluster()
    authority = EncryptedClusterCa(b"pem", b"n" * 12, b"sealed")
    assert not machine.submit(c.SetClusterCa(authority))
    assert "already" in machine.submit(c.SetClusterCa(replace(authority, sealed=b"other")))
    assert machine.state.authority == authority
    assert decode_state_snapshot(encode_state_snapshot(machine.state)) == machine.state


def test_node_cannot_join_again_with_a_token_that_another_node_used_up() -> None:
    machine = make_cluster()
    assert not machine.submit(make_join_command(create_join_token(machine, "t-1")))
    assert not machine.submit(make_join_command(create_join_token(machine, "t-2"), "m-2", "b"))
    assert "no uses left" in machine.submit(make_join_command("t-2"))
    assert not machine.submit(make_join_command("t-1"))


def test_sign_in_removes_only_expired_sessions_and_the_oldest_of_its_user() -> None:
    machine = make_cluster()
    before = set(machine.state.tokens)
    session = Token(
        id="", sha256="", name="user", issuer="sso", expires_ms=machine.now_ms + HOUR_MS
    )
    tokens = {
        "expired": replace(session, name="gone", expires_ms=machine.now_ms + 5_000),
        "other-user": replace(session, name="other"),
        "other-issuer": replace(session, issuer="other"),
        "manual": replace(session, issuer=""),
        "oldest": session,
    } | {f"t-{number}": session for number in range(MAX_SIGN_INS_PER_USER)}
    for number, (name, token) in enumerate(tokens.items(), 1):
        machine.now_ms += 1_000
        assert not machine.submit(c.CreateToken(replace(token, id=name, sha256=f"{number:064x}")))
    assert machine.state.tokens.keys() == before | tokens.keys() - {"expired", "oldest"}
