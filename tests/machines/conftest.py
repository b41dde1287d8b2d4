"""Fixtures that provide lab machines and clusters."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.end_to_end.conftest import container_skip_reason
from tests.machines.cluster import (
    LabCluster,
    LabClusterFactory,
    MachineCommandError,
    create_demo_registry,
    lab_cluster,
)
from tests.support.shared_clusters import is_shared_cluster_needed_later


@pytest.fixture(scope="session")
def images(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if container_skip_reason():
        pytest.skip(container_skip_reason())
    return create_demo_registry(tmp_path_factory.mktemp("registry"))


@pytest.fixture
def make_machines(tmp_path: Path, images: Path) -> Iterator[LabClusterFactory]:
    """Provide a function that creates N machines, none of which is a node yet."""
    with ExitStack() as stack:
        yield lambda count: stack.enter_context(lab_cluster(count, tmp_path, images, fork_cli=True))


class SharedCluster:
    """A three-node cluster that tests reuse, healthy and without services each time.

    It is discarded after a test that fails or removes a node.
    """

    def __init__(self, directory: Path, images: Path) -> None:
        self._directory, self._images = directory, images
        self._generation = 0
        self._stack = ExitStack()
        self._machines: LabCluster | None = None

    def acquire(self) -> LabCluster:
        if self._machines is None:
            self._generation += 1
            machines = self._stack.enter_context(
                lab_cluster(3, self._directory / str(self._generation), self._images, fork_cli=True)
            )
            self._machines = machines
            machines.form_cluster(3)
        return self._machines

    def try_restore(self) -> bool:
        """Undo a test's faults and deploys. Return False if a node has left the cluster."""
        machines = self._machines
        assert machines is not None
        machines.lab.heal()
        for number in (1, 2, 3):
            if not machines.installation(number).config_path.exists():
                return False
            if number not in machines.agents or machines.agents[number].poll() is not None:
                machines.start_agent(number)
            machines.wait_until(lambda number=number: bool(machines.get_json(number, "status")))
        for name, row in machines.nodes().items():
            if row["status"] == "draining":
                machines.mill(1, "undrain", name)
        machines.wait_until(lambda: machines.is_ready({1, 2, 3}, voters=3))
        for row in machines.get_json(1, "services")["services"]:
            body, code = machines.api(1, f"/v1/services/{row['name']}?detach=true", method="DELETE")
            assert code == 202, body
        machines.wait_until(
            lambda: all(
                row["outcome"] != "running" for row in machines.get_json(1, "deploys")["deploys"]
            )
        )
        assert not machines.allocations()
        return True

    def discard(self) -> None:
        self._machines = None
        self._stack.close()


@pytest.fixture(scope="session")
def shared_cluster(
    tmp_path_factory: pytest.TempPathFactory, images: Path
) -> Iterator[SharedCluster]:
    trio = SharedCluster(tmp_path_factory.mktemp("trio"), images)
    try:
        yield trio
    finally:
        trio.discard()


@pytest.fixture
def machines(shared_cluster: SharedCluster, request: pytest.FixtureRequest) -> Iterator[LabCluster]:
    """Provide three healthy nodes without services."""
    failed = request.session.testsfailed
    restored = False
    try:
        yield shared_cluster.acquire()
        if request.session.testsfailed == failed and is_shared_cluster_needed_later(request.node):
            with suppress(AssertionError, MachineCommandError, TimeoutError):
                restored = shared_cluster.try_restore()
    finally:
        if not restored:
            shared_cluster.discard()
