"""Truth tables for the rollback that keeps routes."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import PinnedSecretVersion, RejectedContainers, Revision
from reconciler.language.spec import HealthCheckSpec, Route, ServiceSpec, hash_container_settings
from reconciler.plan.access.kept_routes import describe_kept_rules, with_routes_of
from reconciler.plan.releases import container_versions
from reconciler.plan.releases.versions import WorkloadVersion

ROOT = Route(host="shop.test")
ADMIN = Route(host="shop.test", path="/admin", auth="staff")
CUSTOMER = Route(host="a.test")
HTTP = HealthCheckSpec(kind="http", path="/")
SPEC = ServiceSpec(name="web", image="web:v1", port=80, health=HTTP, routes=(ROOT,))
SPECS = {"same": SPEC, "routes": replace(SPEC, routes=()), "user": replace(SPEC, user="2")}
PINS = (PinnedSecretVersion("key", 1),)
REVISION = Revision(number=1, spec_hash="same", digest="a", secrets=PINS)
REJECTED = RejectedContainers("a", hash_container_settings(SPEC))


@pytest.mark.parametrize(
    ("change", "is_same", "is_rejected"),
    [
        ({"spec_hash": "routes"}, True, True),
        ({"spec_hash": "user"}, False, False),
        ({"digest": "b"}, False, False),
        ({"secrets": (PinnedSecretVersion("key", 2),)}, False, True),
    ],
)
def test_containers_of_a_revision(change: dict, is_same: bool, is_rejected: bool) -> None:
    other = replace(REVISION, **change)
    spec = SPECS[other.spec_hash]
    assert container_versions.has_same_containers(State(specs=SPECS), REVISION, other) == is_same
    assert container_versions.is_rejected(replace(REJECTED, secrets=PINS), other, spec) == is_same
    assert container_versions.is_rejected(REJECTED, other, spec) == is_rejected


@pytest.mark.parametrize(
    ("secrets", "spec", "digest", "expected"),
    [
        ((), "routes", "a", True),
        ((), "pruned", "a", True),
        ((), "user", "a", False),
        ((), "same", "b", False),
        (PINS, "same", "a", False),
    ],
)
def test_containers_of_a_release(secrets: tuple, spec: str, digest: str, expected: bool) -> None:
    version = WorkloadVersion(spec, digest, SPECS.get(spec))
    rejected = replace(REJECTED, secrets=secrets)
    assert container_versions.is_version_rejected(rejected, version) == expected


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, "shop.test"),
        ({"routes": (Route(host="*"),)}, ""),
        ({"routes": (CUSTOMER,)}, None),
        ({"health": HealthCheckSpec(kind="tcp")}, None),
        ({"health": replace(HTTP, host="own.test")}, None),
        ({"restored_probe_host": "first.test"}, "first.test"),
    ],
)
def test_probe_host_is_stored_only_if_it_would_change(change: dict, expected: str | None) -> None:
    spec = with_routes_of(replace(SPEC, **change), replace(SPEC, routes=(CUSTOMER, ROOT)))
    assert spec.restored_probe_host == expected


@pytest.mark.parametrize(
    ("earlier", "live", "kept", "had"),
    [
        ([ROOT], [CUSTOMER, replace(ROOT, port=80, compress=True)], "", ""),
        ([ADMIN], [ADMIN, replace(CUSTOMER, redirect="shop.test")], "", ""),
        ([ROOT, ADMIN], [ADMIN, replace(ADMIN, path="/admin/users")], "", ""),
        ([ROOT, ADMIN], [ROOT], "auth (none) on shop.test/admin", "staff"),
        ([ROOT], [ROOT, ADMIN], "auth staff on shop.test/admin", "(none)"),
        ([], [ADMIN], "auth staff on shop.test/admin", "(none)"),
        ([CUSTOMER, ADMIN], [CUSTOMER, ADMIN], "", ""),
        (
            [replace(CUSTOMER, host="0.test", redirect="/a"), ADMIN],
            [CUSTOMER],
            "auth (none) on a.test/admin",
            "staff",
        ),
        ([ROOT], [ROOT, replace(CUSTOMER, port=81)], "port 81 on a.test/", "80"),
        (
            [replace(ROOT, allow=("10.0.0.1",))],
            [ROOT],
            "allow (none) on shop.test/",
            '["10.0.0.1"]',
        ),
    ],
)
def test_rule_that_differs_is_named(earlier: list, live: list, kept: str, had: str) -> None:
    warnings = describe_kept_rules(
        replace(SPEC, routes=earlier), replace(SPEC, routes=live), "revision 3"
    )
    assert warnings == [f"web keeps {kept}; revision 3 had {had}"] * bool(kept)


def test_warnings_for_hundreds_of_rules_are_limited() -> None:
    routes = [Route(host=f"{n}.test", allow=(f"2001:db8::{n}",) * 100) for n in range(300)]
    warnings = describe_kept_rules(SPEC, replace(SPEC, routes=routes), "revision 1")
    assert warnings[-1] == "web keeps 250 more rules that differ"
    assert len("".join(warnings)) < 20_000
