"""Image builds in a deploy: one build serves all services that use the image."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.executor.leader.builds import rank_build_nodes
from reconciler.fsm import commands as c
from reconciler.fsm.apply_images import images_still_to_build
from reconciler.fsm.apply_secrets import map_non_container_secret_users
from reconciler.fsm.state_records import DeployFailure, DeployTrigger, ReplicaSlot, ServiceChange
from reconciler.language.spec import ImageBuildSpec, ServiceSpec, encode_canonical_spec, spec_hash
from tests.fsm.machine import FsmDriver, make_service

IMAGE = "images.mill/mill.built:1"


def make_built_service(name: str, image: str = IMAGE) -> ServiceSpec:
    return replace(make_service(name), image=image, build=ImageBuildSpec(content="c"))


def start_build_deploy(machine: FsmDriver, *specs: ServiceSpec) -> str:
    changes = []
    for spec in specs:
        key = spec_hash(spec)
        assert not machine.submit(c.StoreSpec(key, 0, 1, encode_canonical_spec(spec)))
        changes.append(
            ServiceChange(
                service=spec.name,
                action="create",
                spec_hash=key,
                to_revision=1,
                slots=(ReplicaSlot("node-1"),),
            )
        )
    assert not machine.submit(
        c.StartDeploy(changes=tuple(changes), origin=DeployTrigger(), budget_ms=1)
    )
    return machine.state.active_deploy


def test_shared_image_is_built_once_for_all_its_services() -> None:
    machine = FsmDriver()
    machine.add_node(1)
    deploy = start_build_deploy(
        machine,
        make_built_service("api"),
        make_built_service("web"),
        make_built_service("other", f"{IMAGE}2"),
    )
    assert images_still_to_build(machine.state, machine.state.deploys[deploy]) == {
        IMAGE: "api",
        f"{IMAGE}2": "other",
    }
    assert not machine.submit(c.BeginBuild(deploy, "api", IMAGE, "node-1"))
    finish = c.FinishBuild(deploy, "api", IMAGE, "sha256:1", 2_000)
    assert not machine.submit(finish)
    changes = machine.state.deploys[deploy].changes
    assert [change.digest for change in changes] == ["sha256:1", "sha256:1", ""]
    assert "is not waiting for a build" in machine.submit(finish)
    events = [event.to_wire_format() for event in machine.state.deploy_events[deploy]][1:]
    assert events == [
        {"phase": "building", "service": "api", "node": "node-1"},
        {"phase": "built", "service": "api", "elapsed": 2.0},
    ]


def test_build_is_rejected_after_deploy_rollback() -> None:
    machine = FsmDriver()
    machine.add_node(1)
    deploy = start_build_deploy(machine, make_built_service("web"))
    assert not machine.submit(c.RollBackDeploy(deploy, DeployFailure(reason="x")))
    assert "is not running" in machine.submit(c.BeginBuild(deploy, "web", IMAGE, "node-1"))


def test_secret_used_only_by_a_build_counts_as_in_use() -> None:
    machine = FsmDriver()
    machine.add_node(1)
    web = replace(make_built_service("web"), build=ImageBuildSpec(content="c", secrets=("npm",)))
    deploy = start_build_deploy(machine, web)
    assert map_non_container_secret_users(machine.state)["npm"] == {"web"}
    assert not machine.submit(c.RollBackDeploy(deploy, DeployFailure(reason="x")))
    assert not machine.submit(c.EndRollback(deploy, "rolled_back"))
    assert "npm" not in map_non_container_secret_users(machine.state)


def test_builds_prefer_previous_builder_and_spread_across_nodes() -> None:
    machine = FsmDriver()
    names = [machine.add_node(number) for number in (1, 2, 3)]
    assert [node.name for node in rank_build_nodes(machine.state, "web")] == names
    assert [
        rank_build_nodes(machine.state, name, turn)[0].name
        for turn, name in enumerate(("a", "b", "c", "d"))
    ] == [*names, names[0]]
    deploy = start_build_deploy(machine, make_built_service("web"))
    assert not machine.submit(
        c.PushImage(
            repository="mill.built",
            tag="1",
            digest="sha256:1",
            size_bytes=1,
            nodes=("node-3", "node-1"),
        )
    )
    assert not machine.submit(c.FinishBuild(deploy, "web", IMAGE, "sha256:1", 1))
    for alloc in machine.schedule_allocs(deploy):
        machine.advance_alloc(alloc, "starting", "running", "healthy")
    assert not machine.submit(c.CommitDeploy(deploy))
    assert next(node.name for node in rank_build_nodes(machine.state, "web")) == "node-3"
