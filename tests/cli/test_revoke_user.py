"""`mill token revoke --user` ends all access of one person, and nobody else's."""

from __future__ import annotations

import asyncio
import json
import shlex
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from reconciler.api.server.browser_session import SESSION_TTL_MS
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import ReleaseGates, Source
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import ApiTestCluster, running_cluster
from tests.cli.conftest import CliResult, CliRunner
from tests.ui.oidc_provider import FakeOidcProvider
from tests.ui.sign_on import complete_oidc_flow, is_signed_in, oidc, sign_in_as

__all__ = ["oidc"]

ALICE = ("--user", "alice", "--user", "alice@example.com")


class Created(NamedTuple):
    id: str
    secret: str


@pytest.fixture
async def cluster() -> AsyncIterator[ApiTestCluster]:
    async with running_cluster(2, format=FORMAT) as pair:
        yield pair


@pytest.fixture
def mill(offline: CliRunner, cluster: ApiTestCluster) -> CliRunner:
    offline.address = cluster.nodes[1].url
    return offline


async def create(cluster: ApiTestCluster, name: str = "", by: Created | None = None) -> Created:
    client = cluster.client(token=by.secret if by else "admin")
    body = (await client.post("/v1/tokens", json={"role": "admin", "name": name})).json()
    return Created(body["id"], body["token"])


async def revoke(mill: CliRunner, *words: str, stdin: bytes = b"") -> CliResult:
    return await mill.run_async("token", "revoke", *words, stdin=stdin)


def list_valid(cluster: ApiTestCluster, *tokens: Created) -> list[Created]:
    return [token for token in tokens if token.id in cluster.nodes[0].state.tokens]


async def add_gated_source(cluster: ApiTestCluster, *commands: c.AnyCommand) -> None:
    gates = ReleaseGates(approval=True, approvers=("alice@example.com", "bob", "ci"))
    for command in (
        c.PutSource(Source(name="prod", url="/srv/prod")),
        c.SetReleaseGates("prod", gates),
        *commands,
    ):
        await cluster.nodes[0].ledger.propose_command(command)


def list_approved(cluster: ApiTestCluster) -> list[str]:
    return [item.by for item in cluster.nodes[0].state.sources["prod"].gate_progress.approvals]


async def test_tokens_and_sessions_end_after_a_confirmation_and_those_of_others_stay(
    mill: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    hers = [await create(cluster, name) for name in ("alice", "ALICE")]
    others = [await create(cluster, name) for name in ("malice", "alice2", "")]
    sessions = [
        await sign_in_as(cluster, oidc, address, "staff")
        for address in ("alice@example.com", "Alice@Example.com", "alice@example.org")
    ]
    for answer in (b"", b"n\n"):
        refused = await revoke(mill, *ALICE, stdin=answer)
        assert refused.code != 0
        assert all(token.id in refused.err for token in hers)
    assert list_valid(cluster, *hers) == hers

    result = await revoke(mill, *ALICE, stdin=b"y\n")
    assert result.code == 0, result.err
    assert list_valid(cluster, *hers, *others) == others
    assert [await is_signed_in(browser) for browser in sessions] == [False, False, True]
    assert "of alice@example.org is still valid" in result.out
    assert f"does not stop a new sign-in; remove the user at {oidc.url}" in result.out


async def test_name_with_a_lookalike_letter_is_another_user(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    kim, other = [await create(cluster, name) for name in ("Kim", "\N{KELVIN SIGN}im")]
    assert (await revoke(mill, "--user", " kim ", "--yes")).code == 0
    assert list_valid(cluster, kim, other) == [other]


async def test_approval_of_an_expired_session_ends_and_remaining_rights_are_named(
    mill: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    await sign_in_as(cluster, oidc, "Alice@example.com", "ops")
    (session,) = [token for token in cluster.nodes[0].state.tokens.values() if token.issuer]
    await add_gated_source(
        cluster,
        c.ApproveCommit("prod", "a" * 40, session.name, session.id),
        c.ApproveCommit("prod", "b" * 40, "bob", "t-bob"),
    )
    cluster.clock.advance(SESSION_TTL_MS / 1000 + 1)
    oidc.now_s = cluster.clock.wall_ms() / 1000
    await sign_in_as(cluster, oidc, "bob@example.com", "staff")
    assert session.id not in cluster.nodes[0].state.tokens
    await cluster.nodes[0].ledger.propose_command(
        c.BypassReleaseGates("prod", "c" * 40, session.name)
    )

    result = await revoke(mill, *ALICE, "--yes")
    assert "approval of aaaaaaa for prod" in result.out
    assert list_approved(cluster) == ["bob"]
    assert "no token or approval matches alice\n" in result.out
    assert "mill git gate prod --approvers bob,ci" in result.out
    assert "let ccccccc bypass the gates of prod" in result.out


async def test_sessions_without_an_address_are_listed_if_an_address_matches_nothing(
    mill: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    await sign_in_as(cluster, oidc, "bob@example.com", "staff")
    oidc.claims = {
        "email": "alice@example.com",
        "email_verified": False,
        "preferred_username": "asmith",
        "groups": ["staff"],
    }
    await complete_oidc_flow(cluster, oidc)
    listing = "these sessions have no verified address: asmith; if one"
    result = await revoke(mill, "--user", "alice@example.com", "--yes")
    assert (bool(result.code), listing in result.err) == (True, True)
    await create(cluster, "alice")
    assert listing in (await revoke(mill, *ALICE, "--yes")).out
    assert "asmith" not in (await revoke(mill, "--user", "bob@example.com", "--yes")).out
    result = await revoke(mill, *ALICE, "--user", "asmith", "--yes")
    assert (result.code, listing in result.out) == (0, False)


async def test_address_that_remains_an_approver_is_named_although_only_the_name_was_given(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await create(cluster, "alice")
    await add_gated_source(cluster)
    result = await revoke(mill, "--user", "alice", "--yes")
    assert "--approvers of prod still names alice@example.com" in result.out


async def test_revoking_a_user_does_not_report_a_gate_that_someone_else_bypassed(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await create(cluster, "alice")
    await add_gated_source(cluster, c.BypassReleaseGates("prod", "c" * 40, "bob"))
    result = await revoke(mill, *ALICE, "--yes")
    assert "still names alice@example.com" in result.out
    assert "bypass" not in result.out


async def test_expired_token_with_a_similar_name_is_not_named_as_remaining(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await create(cluster, "alice")
    body = {"role": "read", "name": "alice@example.org", "expires": "1h"}
    assert (await cluster.client().post("/v1/tokens", json=body)).is_success
    cluster.clock.advance(3601)
    result = await revoke(mill, "--user", "alice", "--yes")
    assert (result.code, "alice@example.org" in result.out) == (0, False)


async def test_created_tokens_end_only_with_the_printed_command_which_works_later(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    founder = await create(cluster, "alice")
    ci, bob, kept, script = [
        await create(cluster, name, founder) for name in ("ci", "bob", "carol", "")
    ]
    indirect = await create(cluster, "deep", await create(cluster, "", script))
    await cluster.bootstrap_ca()
    join = (
        await cluster.client(token=founder.secret).post("/v1/tokens", json={"join": True})
    ).json()
    joining = Created(join["id"], "")
    await add_gated_source(cluster, c.ApproveCommit("prod", "a" * 40, "ci", ci.id))
    made = [ci, bob, kept, script, indirect, joining]

    first = await revoke(mill, "--user", "alice", "--yes")
    assert list_valid(cluster, founder, *made) == made
    assert all(token.id in first.out for token in made)
    assert list_approved(cluster) == ["ci"]

    new_ci = await create(cluster, "ci", bob)
    later = shlex.split(first.out.partition("run: mill token revoke ")[2].splitlines()[0])
    result = await revoke(mill, *later, "--keep", kept.id, "--yes", "--token", bob.secret)
    assert result.code == 0, result.err
    assert list_valid(cluster, *made, new_ci) == [bob, kept, new_ci]
    assert list_approved(cluster) == []


async def test_token_that_a_user_created_under_her_own_name_is_listed_once(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    laptop = await create(cluster, "alice", await create(cluster, "alice"))
    result = await revoke(mill, "--user", "alice", "--created", "--yes")
    assert result.out.count(laptop.id) == 1


async def test_token_that_is_created_during_the_revocation_ends_too(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    alice = await create(cluster, "alice")
    script = await create(cluster, "", alice)
    ledger = cluster.nodes[0].ledger

    async def create_after_first_revocation() -> None:
        await ledger.wait_until(lambda state: alice.id not in state.tokens)
        late = replace(ledger.state.tokens[script.id], id="t-late", sha256="0" * 64)
        await ledger.propose_command(
            c.CreateToken(replace(late, creator_id=script.id, creator_name=""))
        )

    await create(cluster, "", alice)
    _, result = await asyncio.gather(
        create_after_first_revocation(), revoke(mill, "--user", "alice", "--created", "--yes")
    )
    assert "t-late" in result.out
    assert list(ledger.state.tokens) == ["t-admin"]


async def test_user_who_signs_out_during_the_revocation_does_not_stop_it(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    ledger = cluster.nodes[0].ledger
    for _ in range(4):
        await create(cluster, "alice")
        cluster.clock.advance(1)
    _, first, _, third, _ = sorted(ledger.state.tokens.values(), key=lambda token: token.at_ms)

    async def sign_out_after_first_revocation() -> None:
        await ledger.wait_until(lambda state: first.id not in state.tokens)
        await ledger.propose_command(c.RevokeToken(third.id))

    signing_out = asyncio.create_task(sign_out_after_first_revocation())
    result = await revoke(mill, "--user", "alice", "--yes")
    assert result.code == 0, result.err
    await signing_out
    assert list(ledger.state.tokens) == ["t-admin"]


async def test_created_token_that_has_expired_is_not_named_as_remaining(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    alice = cluster.client(token=(await create(cluster, "alice")).secret)
    trial = (await alice.post("/v1/tokens", json={"role": "read", "expires": "1h"})).json()
    cluster.clock.advance(3601)
    result = await revoke(mill, "--user", "alice", "--yes")
    assert (result.code, trial["id"] in result.out) == (0, False)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--user", "alice", "--user", " "), "none may be empty"),
        (("--user", "alcie"), "no token or approval matches alcie"),
        (("--user", "alice@example.com"), "add: --user alice"),
        (("--user", "mill_pasted"), "looks like a token"),
        (("--user", "alice", "--created", "--keep", "t-typo"), "--keep is not the ID"),
        (("--user", "alice", "--keep", "t-admin"), "--keep requires --created"),
        (("alice", "--created"), "--created requires --user"),
        (("--user", "alice", "alice@example.com"), "--user for each"),
        (("alice", "ci"), "expected one token ID"),
        ((*ALICE, *(f"--user=alice{n}" for n in range(19))), "1 to 20 names"),
        ((), "expected one token ID"),
    ],
)
async def test_mistaken_command_ends_nothing(
    mill: CliRunner, cluster: ApiTestCluster, words: tuple[str, ...], message: str
) -> None:
    await create(cluster, "ci", await create(cluster, "alice"))
    before = cluster.nodes[0].state.tokens.keys()
    result = await revoke(mill, *words, "--yes")
    assert result.code != 0
    assert message in result.err
    assert cluster.nodes[0].state.tokens.keys() == before


async def test_last_permanent_admin_keeps_all_tokens_until_there_is_another(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    hers = [await create(cluster, "alice") for _ in range(2)]
    as_alice = ("--token", hers[0].secret)
    for body in ({"role": "deploy"}, {"role": "admin", "expires": "1h"}):
        assert (await cluster.client().post("/v1/tokens", json=body)).is_success
    assert (await revoke(mill, "t-admin", *as_alice)).code == 0
    refused = await revoke(mill, "--user", "alice", "--yes", *as_alice)
    assert "last admin token" in refused.err
    assert list_valid(cluster, *hers) == hers

    bob = await create(cluster, "bob", hers[0])
    result = await revoke(mill, "--user", "alice", "--yes", "--json", *as_alice)
    assert any("`sudo mill` on a node" in line for line in json.loads(result.out)["warnings"])
    assert list_valid(cluster, *hers, bob) == [bob]


async def test_cluster_whose_admins_all_sign_on_can_revoke_a_user(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    for machine, _, _ in cluster.log.nodes.values():
        session = replace(
            machine.state.tokens["t-admin"], expires_ms=cluster.clock.wall_ms() + 1000
        )
        machine.state = replace(machine.state, tokens={session.id: session})
    await cluster.client().post("/v1/tokens", json={"role": "deploy", "name": "alice"})
    result = await revoke(mill, "--user", "alice", "--yes")
    assert (result.code, list(cluster.nodes[0].state.tokens)) == (0, ["t-admin"]), result.err


async def test_revoking_by_name_ends_one_token_and_names_the_sessions(
    mill: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    await create(cluster, "alice")
    browser = await sign_in_as(cluster, oidc, "Alice@example.com", "staff")
    await sign_in_as(cluster, oidc, "malice@example.com", "staff")
    result = await revoke(mill, "alice")
    assert "of Alice@example.com is still valid" in result.out
    assert "malice" not in result.out
    assert await is_signed_in(browser)
