"""Every manifest attribute must affect a container, route, plan or schedule. An attribute that is
parsed and displayed but never used fails here.
"""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import pytest

from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.executor.containerd.oci_runtime_spec import ContainerSpec
from reconciler.executor.leader.container_start_request import alloc_start_request
from reconciler.executor.rpc.messages import StartRequest
from reconciler.fsm import commands as c
from reconciler.language.spec import ServiceSpec, TaskSpec, can_update_without_replacing_containers
from reconciler.plan.backups.policies import scheduled_backup_policies
from reconciler.plan.tasks import next_due_time_ms
from tests.docs.pages import find_inline_code, read_page
from tests.fsm.machine import make_cluster
from tests.language.all_attributes import ALL_ATTRIBUTES, BLOCKS, PREREQUISITE_ATTRIBUTES
from tests.language.manifests import read_texts

ROOT = Path(__file__).parents[3] / "reconciler"
READ_BY = {
    "service.replicas": "plan/deploy_plan.py",
    "service.per_node": "plan/deploy_plan.py",
    "service.aliases": "language/spec.py",
    "service.nodes": "fsm/state.py",
    "task.nodes": "fsm/state.py",
    "service.depends_on": "plan/deploy_plan.py",
    "service.strategy": "plan/rollout_strategy.py",
    "service.max_parallel": "plan/rollout_strategy.py",
    "service.max_unavailable": "plan/rollout_strategy.py",
    "service.watch": "plan/rollout_strategy.py",
    "service.disposable_paths": "executor/leader/volumes/rescue_advice.py",
    "service.standby": "plan/watch/planner.py",
    "service.watch_errors": "plan/error_rate_rollback.py",
    "volume.backup": "plan/backups/needs.py",
    "service.pull": "executor/leader/admission/image_resolver.py",
    "service.follow": "git/sources/image_tag_updates.py",
    "task.pull": "executor/leader/admission/image_resolver.py",
    "task.follow": "git/sources/image_tag_updates.py",
    "task.depends_on": "plan/deploy_plan.py",
    "task.run": "plan/tasks.py",
    "task.timeout": "executor/leader/container_start_request.py",
    "route.production_only": "language/spec_rewriter.py",
    "route.tls_secret": "fsm/certificate_hosts.py",
    "task.overlap": "fsm/apply_tasks.py",
    "task.start_within": "executor/leader/tasks/controller.py",
}
"""Attributes that control timing, placement or order and appear in no container or route, mapped to
the file that reads them.
"""


def parse_spec(kind: str, attributes: dict[str, str]) -> ServiceSpec | TaskSpec:
    top, inside = ("task", {}) if kind == "task" else ("service", {"port": "1"})
    inside = inside if kind == "build" else {"image": '"a:v1"', **inside}
    if kind == top:
        inside |= attributes
    lines = [f"{name} = {value}" for name, value in inside.items()]
    if kind != top:
        lines.append(
            BLOCKS[kind][1].format(
                "; ".join(f"{name} = {value}" for name, value in attributes.items())
            )
        )
    reading = read_texts(
        f'{top} "s" {{ {"; ".join(lines)} }}', 'project = "p"\nservice "api" { image = "a" }'
    )
    assert reading.problems == ()
    return next(spec for spec in reading.specs_in_source_order() if spec.name == "s")


def specs_with_and_without(
    kind: str, name: str
) -> tuple[ServiceSpec | TaskSpec, ServiceSpec | TaskSpec]:
    """Return two specs that differ only in one attribute."""
    schema, _, needed = BLOCKS[kind]
    base = {key: value for key, value in needed.items() if (name, key) != ("ephemeral", "size")}
    base |= PREREQUISITE_ATTRIBUTES.get(name, {}) if kind in ("health", "route", "service") else {}
    base |= {"schedule": '"0 3 * * *"'} if name == "timezone" else {}
    without = {key: value for key, value in needed.items() if key != name} | base
    without.pop(name, None)
    if name in needed:  # a required attribute: use another value instead
        without[name] = {
            "size": '"2G"',
            "path": '"/b"',
            "port": "2223",
            "content": '"b"',
            "schedule": '"5 4 * * *"',
        }[name]
    return (
        parse_spec(kind, base | {name: schema.attributes[name].example}),
        parse_spec(kind, without),
    )


def compute_effects(spec: ServiceSpec | TaskSpec) -> Any:
    """Return the start request, edge table and schedules that result from the spec."""
    machine = make_cluster(nodes=1)
    for name in ("ghcr", "s"):
        assert not machine.submit(c.SetSecret(name=name, nonce=b"n", sealed=b"s"))
    due = ()
    if isinstance(spec, TaskSpec):
        due = spec.schedule and next_due_time_ms(spec.schedule, spec.timezone, 0)
        spec = ServiceSpec(
            health=read_texts(  # a task's container is built like a service's
                'service "s" { image = "a" }'
            )
            .manifest.services[0]
            .health,
            **{name: getattr(spec, name) for name in ServiceSpec.__base__.__struct_fields__},
        )
    (alloc,) = machine.schedule_allocs(
        deploy := machine.start_deploy(msgspec.structs.replace(spec, replicas=1))
    )
    request = alloc_start_request(machine.state, machine.state.allocations[alloc], term=1)
    machine.advance_alloc(alloc, "starting", "running", "healthy")
    assert not machine.submit(c.CommitDeploy(deploy))
    return (
        request and msgspec.structs.replace(request, digest=""),
        build_edge_routing_table(machine.state),
        scheduled_backup_policies(machine.state),
        due,
    )


@cache
def fields_read_in(place: str) -> frozenset[str]:
    """Return all attribute names read in a file or package."""
    path = ROOT / place
    files = [path] if path.is_file() else path.rglob("*.py")
    return frozenset(
        node.attr
        for file in files
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Attribute)
    )


def attributes_read_from(value: str, package: str) -> set[str]:
    """Return the attributes that a package reads from variables named `value`."""
    return {
        node.attr
        for file in (ROOT / package).rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Attribute)
        and isinstance(node.value, ast.Name)
        and node.value.id == value
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("request_type", "value", "package"),
    [(StartRequest, "request", "executor/agent"), (ContainerSpec, "spec", "executor/containerd")],
    ids=["agent", "containerd"],
)
def test_every_container_request_field_is_read(
    request_type: type[msgspec.Struct], value: str, package: str
) -> None:
    by_name = set(ContainerSpec.__struct_fields__ if request_type is StartRequest else ())
    assert set(request_type.__struct_fields__) - {"term"} - by_name <= attributes_read_from(
        value, package
    )


@pytest.mark.parametrize(("kind", "name"), ALL_ATTRIBUTES, ids=lambda word: word)
def test_every_manifest_attribute_has_an_effect(kind: str, name: str) -> None:
    row = BLOCKS[kind][0].attributes[name]
    if f"{kind}.{name}" == "build.context":
        return  # the directory from which `content` is computed
    if kind in ("backup", "build"):  # job requests use the same field names
        assert row.spec_field in fields_read_in("executor") | fields_read_in(
            "plan"
        ) | fields_read_in("git")
        return
    if f"{kind}.{name}" in READ_BY:
        assert row.spec_field in fields_read_in(READ_BY[f"{kind}.{name}"])
        return
    with_spec, without_spec = specs_with_and_without(kind, name)
    changes = compute_effects(with_spec) != compute_effects(without_spec)
    assert changes, f"{kind}.{name} changes no container, route or schedule, and is not in READ_BY"


@pytest.mark.parametrize(
    ("kind", "name"),
    [row for row in ALL_ATTRIBUTES if row[0] not in ("task", "backup")],
    ids=lambda word: word,
)
def test_attribute_change_restarts_containers_only_if_it_affects_them(kind: str, name: str) -> None:
    with_spec, without_spec = specs_with_and_without(kind, name)
    assert isinstance(with_spec, ServiceSpec)
    assert isinstance(without_spec, ServiceSpec)
    fits = (
        can_update_without_replacing_containers(with_spec, without_spec)
        or compute_effects(with_spec)[0] != compute_effects(without_spec)[0]
    )
    assert fits, (
        f"{kind}.{name} restarts containers without affecting them: see can_share_containers"
    )


def test_manual_lists_all_attributes_that_change_without_restart() -> None:
    rule = (
        read_page("docs/reference/language.md")
        .partition("\n6. A change of")[2]
        .partition("\n7. ")[0]
    )
    documented = set(find_inline_code(rule)) - {"route", "listen", "upgrade", "size", "backup"}
    assert documented == {
        name
        for kind, name in ALL_ATTRIBUTES
        if kind == "service"
        and can_update_without_replacing_containers(*specs_with_and_without(kind, name))
    }
