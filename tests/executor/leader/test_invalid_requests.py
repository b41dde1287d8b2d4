"""The leader refuses invalid requests to scale, delete, change an address or set up ACME."""

from __future__ import annotations

import os

import pytest
from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.executor.leader.admission.change_requests import RemovalRequest
from reconciler.executor.leader.admission.log_exports import LOG_EXPORT_PREFIX
from reconciler.executor.leader.certificates import acme_configuration as acme
from reconciler.executor.leader.nodes.address_change import (
    ChangeAddressRequest,
    change_node_address,
)
from reconciler.executor.requests import ConfigureAcmeRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger
from reconciler.versioned_structs import FORMAT
from tests.executor.admission_harness import KEY, AdmissionHarness, service_manifest
from tests.git.small_cluster import create_single_node_ledger

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("per_node = true", "runs one replica on every node"),
        ("singleton = true", "is a singleton"),
        ('volume "data" { path = "/data"; size = "1Gi" }', "stores data in a volume"),
        ('hostname = "main"', "has the fixed hostname main"),
    ],
)
async def test_service_with_a_fixed_replica_count_is_not_scaled(
    harness: AdmissionHarness, setting: str, message: str
) -> None:
    await harness.deploy(service_manifest(extra=setting))
    with pytest.raises(MillError, match=message):
        await harness.scale("web", 2, DeployTrigger())


async def test_alarm_of_a_source_or_unknown_log_export_is_not_deleted(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("hook", "https://chat.test/x")
    await harness.deploy('alarm "team" { slack = "hook" }')
    state = harness.cluster.state
    state = replace(state, alarms={"team": replace(state.alarms["team"], owner="shop")})
    for name, message in (
        ("team", "it is managed by source shop"),
        (f"{LOG_EXPORT_PREFIX}team", "log export team not found"),
    ):
        with pytest.raises(MillError, match=message):
            await harness.admission.admit(state, RemovalRequest([name], DeployTrigger()))


@pytest.mark.parametrize(
    ("caller", "host", "message"),
    [
        ("node-1", "nowhere", "invalid IPv4 address"),
        ("node-9", "127.0.0.9", "node-9 is not a node of this cluster"),
        ("node-1", "127.0.0.2", "already used by node-2"),
    ],
)
async def test_invalid_address_change_changes_no_node(caller: str, host: str, message: str) -> None:
    ledger, _ = create_single_node_ledger()
    for number in (1, 2):
        await ledger.propose_command(
            c.RegisterNode(
                name=f"node-{number}",
                number=number,
                api="",
                agent=f"127.0.0.{number}:1",
                cpu_milli=1000,
                memory_bytes=1 << 30,
                format=FORMAT,
            )
        )
    nodes = ledger.state.nodes
    with pytest.raises(MillError, match=message):
        await change_node_address(ledger, caller, ChangeAddressRequest(host))
    assert ledger.state.nodes == nodes


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({}, "requires you to agree to its terms"),
        ({"dns_task": "dns"}, "DNS challenge task 'dns' not found"),
        ({"addresses": ("127.0.0.1",) * (acme.MAX_ADDRESSES + 1)}, "too many public IP addresses"),
        ({"root": "x" * (acme.MAX_ROOT_BYTES + 1)}, "too large for a PEM root certificate"),
    ],
)
async def test_invalid_certificate_settings_fail_a_dry_run(
    fields: dict[str, object], message: str
) -> None:
    ledger, _ = create_single_node_ledger()
    settings = ConfigureAcmeRequest(
        authority="https://127.0.0.1:1/dir", contact=("a@b.test",), **fields
    )
    with pytest.raises(MillError, match=message):
        await acme.CertificateOperations(ledger, KEY, os.urandom).configure(
            settings, is_dry_run=True
        )
