"""Retention of images after many deploys."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.storage.disk_usage import is_low_on_space, is_nearly_full
from reconciler.executor.storage.image_pruning import remove_expired_images
from reconciler.fsm import commands as c
from reconciler.fsm.images import (
    BUILT_IMAGE_RETENTION_MS,
    LOW_DISK_RETENTION,
    NORMAL_RETENTION,
    PRUNE_ALL_TAGS_RETENTION,
    PRUNE_RETENTION,
    UNTAGGED_RETENTION_MS,
    digests_in_use,
    expired_image_digests,
)
from reconciler.language.spec import HealthCheckSpec, ServiceSpec, spec_hash
from reconciler.versioned_structs import min_data_format_version_for as needed_format
from tests.fsm.helpers import make_push_command
from tests.fsm.machine import FsmDriver
from tests.support.fake_replica import memory_ledger

GIB = 1 << 30


def deploy_versions(repository: str, count: int = 8) -> tuple[FsmDriver, list[str]]:
    """Push and deploy `count` images, of which five stay as revisions. Return their digests."""
    machine = FsmDriver()
    machine.add_node(1)
    digests = []
    for number in range(count):
        spec = ServiceSpec(
            name="web",
            image=f"images.mill/{repository}:v{number}",
            replicas=1,
            health=HealthCheckSpec(kind="tcp"),
        )
        digests.append(f"sha256:{spec_hash(spec)}")
        assert not machine.submit(
            make_push_command(f"{repository}:v{number}", digests[-1], "node-1")
        )
        machine.deploy(spec)
    return machine, digests


def test_images_of_ended_allocations_are_not_in_use() -> None:
    machine, digests = deploy_versions("web")
    assert {alloc.digest for alloc in machine.state.allocations.values()} == set(digests)
    assert digests_in_use(machine.state) == set(digests[3:])


@pytest.mark.parametrize("repository", ["web", "mill.built"])
def test_replaced_images_expire_at_once_only_on_a_low_disk_or_a_prune(repository: str) -> None:
    machine, digests = deploy_versions(repository)
    assert expired_image_digests(machine.state, NORMAL_RETENTION, machine.now_ms) == set()
    for retention in (LOW_DISK_RETENTION, PRUNE_RETENTION, PRUNE_ALL_TAGS_RETENTION):
        assert expired_image_digests(machine.state, retention, machine.now_ms) == set(digests[:3])


def test_built_image_that_waits_for_its_deploy_survives_a_prune_for_an_hour() -> None:
    machine = FsmDriver()
    assert not machine.submit(make_push_command("mill.built:key", "built"))
    assert not machine.submit(make_push_command("mill.folder/ab:", "context"))
    assert expired_image_digests(machine.state, PRUNE_ALL_TAGS_RETENTION, machine.now_ms) == set()
    assert expired_image_digests(
        machine.state, NORMAL_RETENTION, machine.now_ms + BUILT_IMAGE_RETENTION_MS
    ) == {"built"}


def test_replaced_image_that_is_built_again_is_kept() -> None:
    machine, digests = deploy_versions("mill.built")
    assert not machine.submit(make_push_command("mill.built:v0", digests[0]))
    assert expired_image_digests(machine.state, PRUNE_RETENTION, machine.now_ms) == set(
        digests[1:3]
    )


def test_undeployed_pushed_images_expire_early_only_on_prune() -> None:
    machine = FsmDriver()
    for number in range(6):
        assert not machine.submit(make_push_command(f"web:v{number}", f"d{number}"))
    assert not machine.submit(make_push_command("web", "part of an index"))
    state, now_ms = machine.state, machine.now_ms
    assert expired_image_digests(state, LOW_DISK_RETENTION, now_ms) == set()
    assert expired_image_digests(state, PRUNE_RETENTION, now_ms) == {"d0"}
    assert expired_image_digests(state, PRUNE_ALL_TAGS_RETENTION, now_ms) == {
        f"d{number}" for number in range(6)
    }
    assert "part of an index" in expired_image_digests(
        state, PRUNE_RETENTION, now_ms + UNTAGGED_RETENTION_MS
    )


def test_command_of_format_5_still_keeps_images_of_ended_allocations() -> None:
    machine, digests = deploy_versions("web")
    old = c.RemoveUnusedImages(tuple(digests), machine.now_ms)
    new = replace(old, ignore_ended=True)
    assert (needed_format(old).format, needed_format(new).format) == (3, 6)
    assert (
        machine.submit(old)
        == "cannot remove images from the cluster's registry: all of these images are still needed"
    )
    assert not machine.submit(new)
    assert machine.state.images.keys() == set(digests[3:])


async def test_cleanup_removes_replaced_and_unused_images() -> None:
    machine, digests = deploy_versions("mill.built")
    assert not machine.submit(make_push_command("mill.built:unused", "never deployed"))
    ledger, replica = memory_ledger()
    replica.machine.state = replace(machine.state, index=0)
    removed = {
        image.digest
        for image in await remove_expired_images(ledger, NORMAL_RETENTION, ledger.clock.wall_ms())
    }
    assert removed == {"never deployed", *digests[:3]}


@pytest.mark.parametrize(
    ("total_gib", "free_gib", "low", "nearly_full"),
    [
        (8, 4, True, False),
        (1, 0.4, True, True),
        (8, 1, True, True),
        (40, 11, False, False),
        (1000, 19, True, True),
        (1000, 21, False, False),
    ],
)
def test_cleanup_starts_before_images_are_rejected(
    total_gib: int, free_gib: float, low: bool, nearly_full: bool
) -> None:
    disk = total_gib * GIB, int(free_gib * GIB)
    assert (is_low_on_space(*disk), is_nearly_full(*disk)) == (low, nearly_full)
