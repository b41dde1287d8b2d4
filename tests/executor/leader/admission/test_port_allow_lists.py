"""Plans show the allow list of a raw port, and a rollback never widens that list."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict, MillError
from reconciler.executor.leader.admission.change_requests import RollbackRequest
from reconciler.fsm.state_records import FieldChange, ReleaseGates
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.release_shop import ADA, Shop

pytestmark = pytest.mark.asyncio(loop_scope="session")

OFFICE, BRANCH = "203.0.113.7", "2001:db8::/32"


def listen(*allow: str, port: int = 5432, extra: str = "") -> str:
    rule = f"allow = {json.dumps(allow)}" if allow else ""
    return f'listen "tcp" {{\nport = {port}\n{rule}\n{extra}\n}}\n'


def database(version: int, listens: str, name: str = "db") -> str:
    """Return a service whose `user` is its version."""
    return service_manifest(name, extra=f'user = "{version}"\n{listens}')


async def roll_back(harness: AdmissionHarness, to: int | None = None, **options: bool) -> str:
    request = RollbackRequest("db", to, ADA, **options)
    admitted = await harness.admission.admit(harness.cluster.state, request)
    harness.execute(admitted)
    return "\n".join(admitted.start.warnings)


def get_running(harness: AdmissionHarness) -> tuple[int, dict[int, tuple[str, ...]]]:
    spec = harness.cluster.state.live_spec("db")
    return int(spec.user), {entry.port: entry.allow for entry in spec.listens}


def set_protection(harness: AdmissionHarness, *, is_protected: bool) -> None:
    state = harness.cluster.state
    gates = ReleaseGates(protected=True) if is_protected else None
    source = replace(state.sources["shop"], gates=gates)
    harness.cluster.state = replace(state, sources={"shop": source})


async def test_plan_shows_port_and_allow_list_changes_without_warnings(
    harness: AdmissionHarness,
) -> None:
    udp = 'listen "udp" { port = 53 }\n'
    created = await harness.admit(database(1, listen(OFFICE) + udp))
    assert created.view.services[0].changes == (
        FieldChange("listen.tcp.5432", "", f'open, allow ["{OFFICE}"]'),
        FieldChange("listen.udp.53", "", "open"),
    )
    harness.execute(created)
    changed = await harness.admit(database(1, listen(BRANCH) + udp))
    (service,) = changed.view.services
    assert service.changes == (
        FieldChange("listen.tcp.5432", f'open, allow ["{OFFICE}"]', f'open, allow ["{BRANCH}"]'),
    )
    assert [placement.kept for placement in service.placements] == [True]
    assert created.view.warnings == changed.view.warnings == ()


MANY_OFFICES = [f"192.0.2.{number}" for number in range(40)]


@pytest.mark.parametrize(
    ("before", "after", "old", "new"),
    [
        (
            [*MANY_OFFICES, OFFICE],
            [*MANY_OFFICES, "64.0.0.0/2"],
            f'open, allow ["{OFFICE}", … (the rest is unchanged)]',
            'open, allow ["64.0.0.0/2", … (the rest is unchanged)]',
        ),
        ([OFFICE], [BRANCH, OFFICE], f'open, allow ["{OFFICE}"]', f'["{BRANCH}", "{OFFICE}"]'),
        ([], MANY_OFFICES, "open", 'open, allow ["192.0.2.0", '),
    ],
    ids=["long", "short", "new"],
)
async def test_plan_omits_only_the_unchanged_part_of_a_long_allow_list(
    harness: AdmissionHarness, before: list[str], after: list[str], old: str, new: str
) -> None:
    await harness.deploy(database(1, listen(*before)))
    admitted = await harness.admit(database(1, listen(*after)))
    (change,) = admitted.view.services[0].changes
    assert (change.old, new in change.new) == (old, True)


async def test_plan_does_not_shorten_a_long_command_like_an_allow_list(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(database(1, f"command = {json.dumps(MANY_OFFICES)}"))
    admitted = await harness.admit(database(1, f"command = {json.dumps(MANY_OFFICES[::-1])}"))
    (change,) = admitted.view.services[0].changes
    assert change.new.startswith('["192.0.2.39", ')


@pytest.mark.parametrize(
    ("earlier", "live", "lists_after", "warning"),
    [
        (listen(), listen(OFFICE), {5432: (OFFICE,)}, f'db keeps allow ["{OFFICE}"] on tcp port'),
        (listen(BRANCH), listen(OFFICE), {5432: (OFFICE,)}, f'version had ["{BRANCH}"]'),
        (listen(OFFICE), listen(), {5432: (OFFICE,)}, "limits who can connect to tcp port 5432"),
        ("", listen(OFFICE), {}, "closes tcp port 5432; to roll back only its containers, run"),
    ],
    ids=["removed", "changed", "added", "closed"],
)
async def test_rollback_widens_no_allow_list_and_keep_routes_changes_none(
    harness: AdmissionHarness, earlier: str, live: str, lists_after: dict, warning: str
) -> None:
    await harness.deploy(database(1, earlier))
    await harness.deploy(database(2, live))
    _, lists = get_running(harness)
    before = harness.cluster.state
    assert warning in await roll_back(harness)
    assert get_running(harness) == (1, lists_after)
    harness.cluster.state = before
    warnings = await roll_back(harness, keep_routes=True)
    assert get_running(harness) == (1, lists)
    assert "on tcp port 5432; revision 1 had" in warnings
    assert "allow list" not in warnings


@pytest.mark.parametrize(
    ("earlier", "live"), [(listen(OFFICE), listen(OFFICE)), (listen(OFFICE), ""), ("", listen())]
)
async def test_rollback_does_not_mention_allow_lists_if_no_live_allow_list_changes(
    harness: AdmissionHarness, earlier: str, live: str
) -> None:
    await harness.deploy(database(1, earlier))
    await harness.deploy(database(2, live))
    assert "allow" not in await roll_back(harness)


async def test_keep_routes_keeps_allow_lists_but_rolls_back_other_port_settings(
    harness: AdmissionHarness,
) -> None:
    udp = 'listen "udp" { port = 5432 }\n'
    await harness.deploy(database(1, listen(extra="to = 1") + listen(BRANCH, port=22) + udp))
    await harness.deploy(database(2, listen(OFFICE, extra="to = 2") + listen(port=25)))
    await roll_back(harness, keep_routes=True)
    listens = harness.cluster.state.live_spec("db").listens
    assert [(item.protocol, item.port, item.to, item.allow) for item in listens] == [
        ("tcp", 22, 0, (BRANCH,)),
        ("tcp", 5432, 1, (OFFICE,)),
        ("udp", 5432, 0, ()),
    ]


async def test_rollback_keeps_a_tcp_allow_list_even_if_a_udp_port_has_the_same_number(
    harness: AdmissionHarness,
) -> None:
    udp = 'listen "udp" { port = 5432 }\n'
    shop = Shop(harness)
    await shop.push(database(1, listen()) + database(1, udp, "names"))
    await shop.push(database(2, listen(OFFICE)) + database(2, udp, "names"))
    await shop.roll_back()
    assert get_running(harness) == (1, {5432: (OFFICE,)})
    assert [item.allow for item in shop.state.live_spec("names").listens] == [()]


async def test_rollback_keeps_the_allow_list_of_a_port_that_returns_to_its_old_number(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(database(1, listen() + listen(port=25, extra="to = 25")))
    await harness.deploy(database(2, listen(OFFICE, port=6543)))
    assert f'db keeps allow ["{OFFICE}"] on tcp port 5432' in await roll_back(harness)
    assert get_running(harness) == (1, {25: (), 5432: (OFFICE,)})


async def test_keep_routes_does_not_reopen_the_old_number_of_a_port_with_an_allow_list(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(database(1, listen()))
    await harness.deploy(database(2, listen(OFFICE, port=6543)))
    await roll_back(harness, keep_routes=True)
    assert get_running(harness) == (1, {6543: (OFFICE,)})


async def test_keep_routes_with_an_allow_list_is_rejected_if_the_old_revision_has_no_port(
    harness: AdmissionHarness,
) -> None:
    lines = database(1, "").splitlines()
    await harness.deploy("\n".join(line for line in lines if "port" not in line))
    await harness.deploy(database(2, listen(OFFICE)))
    with pytest.raises(Conflict, match="revision 1 has no port"):
        await roll_back(harness, keep_routes=True)


async def test_rollback_that_adds_an_allow_list_says_how_to_leave_the_port_open(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(database(1, listen(OFFICE)))
    await harness.deploy(database(2, listen()))
    warnings = await roll_back(harness)
    assert get_running(harness) == (1, {5432: (OFFICE,)})
    assert "containers and leave tcp port 5432 open to everyone, run instead" in warnings


async def test_port_keeps_its_allow_list_if_it_returns_to_another_service(
    harness: AdmissionHarness,
) -> None:
    shop = Shop(harness)
    await shop.push(database(1, listen()))
    await shop.push(database(1, "") + database(1, listen(OFFICE), "pooler"))
    await shop.roll_back()
    assert get_running(harness) == (1, {5432: (OFFICE,)})
    assert "pooler" not in shop.state.services


async def test_rollback_skips_a_rolled_back_version_that_was_redeployed_with_a_new_allow_list(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(database(1, listen(OFFICE)))
    await harness.deploy(database(2, listen(OFFICE)))
    await roll_back(harness, keep_routes=True)
    await harness.deploy(database(2, listen(OFFICE, BRANCH)))
    await harness.deploy(database(3, listen(OFFICE, BRANCH)))
    await roll_back(harness, keep_routes=True)
    assert get_running(harness) == (1, {5432: (BRANCH, OFFICE)})


async def test_rollback_that_keeps_an_allow_list_needs_no_admin_on_a_protected_source(
    harness: AdmissionHarness,
) -> None:
    shop = Shop(harness)
    await shop.push(database(1, listen()))
    await shop.push(database(2, listen(OFFICE)))
    set_protection(harness, is_protected=True)
    await roll_back(harness, keep_routes=True)
    set_protection(harness, is_protected=False)
    await shop.push(database(3, listen(OFFICE)))
    set_protection(harness, is_protected=True)
    await roll_back(harness)
    assert get_running(harness) == (1, {5432: (OFFICE,)})


async def test_protected_source_rejects_keep_routes_to_a_rolled_back_version_that_opens_a_port(
    harness: AdmissionHarness,
) -> None:
    shop = Shop(harness)
    await shop.push(database(1, ""))
    await shop.push(database(1, listen("0.0.0.0/0")))
    await shop.roll_back()
    await harness.deploy(database(3, ""))
    set_protection(harness, is_protected=True)
    with pytest.raises(MillError, match="a version that was rolled back"):
        await roll_back(harness, 2, keep_routes=True)


async def test_restoring_a_rolled_back_route_needs_an_admin_even_after_an_earlier_keep_routes(
    harness: AdmissionHarness,
) -> None:
    shop = Shop(harness)
    await shop.push(database(1, listen(OFFICE)))
    await shop.push(database(2, listen(OFFICE)))
    await roll_back(harness, keep_routes=True)
    await shop.push(database(1, listen(OFFICE) + 'route "db.example.com" { }'))
    rejected = shop.state.services["db"].live
    await shop.roll_back()
    await harness.deploy(database(3, listen(OFFICE)))
    set_protection(harness, is_protected=True)
    with pytest.raises(MillError, match="needs an admin"):
        await roll_back(harness, rejected)
