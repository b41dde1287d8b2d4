"""Machines of a lab, for tests that form clusters of them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.end_to_end.conftest import needs_containers
from tests.machines.cluster import Form, Machines, machines, published


@pytest.fixture(scope="session")
def images(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if needs_containers():
        pytest.skip(needs_containers())
    return published(tmp_path_factory.mktemp("registry"))


@pytest.fixture
def form(tmp_path: Path, images: Path) -> Iterator[Form]:
    """`form(N)`: N machines, none of them a node yet."""
    with ExitStack() as stack:
        yield lambda count: stack.enter_context(machines(count, tmp_path, images))


class Trio:
    """Three machines as nodes, formed once: each test gets them whole and with no service on them.
    One that fails, or that leaves fewer, has them thrown away."""

    def __init__(self, folder: Path, images: Path) -> None:
        self._folder, self._images = folder, images
        self._formed = 0
        self._stack = ExitStack()
        self._here: Machines | None = None

    def take(self) -> Machines:
        if self._here is None:
            self._formed += 1
            here = self._stack.enter_context(
                machines(3, self._folder / str(self._formed), self._images))
            self._here = here
            here.form(3)
        return self._here

    def is_whole_again(self) -> bool:
        """Mend what a test has broken, and take away what it has deployed."""
        here = self._here
        assert here is not None
        here.lab.heal()
        for number in (1, 2, 3):
            if not here.place(number).config_path.exists():
                return False
            if number not in here.agents or here.agents[number].poll() is not None:
                here.agent(number)
            here.until(lambda number=number: bool(here.seen(number, "status")))
        for name, row in here.nodes().items():
            if row["status"] == "draining":
                here.mill(1, "undrain", name)
        here.until(lambda: here.ready({1, 2, 3}, voters=3))
        for row in here.seen(1, "services")["services"]:
            told, code = here.api(1, f"/v1/services/{row['name']}?detach=true", method="DELETE")
            assert code == 202, told
        here.until(lambda: all(row["outcome"] != "running"
                               for row in here.seen(1, "deploys")["deploys"]))
        assert not here.allocations()
        return True

    def drop(self) -> None:
        self._here = None
        self._stack.close()


@pytest.fixture(scope="session")
def formed(tmp_path_factory: pytest.TempPathFactory, images: Path) -> Iterator[Trio]:
    trio = Trio(tmp_path_factory.mktemp("trio"), images)
    try:
        yield trio
    finally:
        trio.drop()


@pytest.fixture
def here(formed: Trio, request: pytest.FixtureRequest) -> Iterator[Machines]:
    """Three nodes, all well, with no service on them."""
    failed = request.session.testsfailed
    whole = False
    try:
        yield formed.take()
        if request.session.testsfailed == failed:
            with suppress(AssertionError, TimeoutError):
                whole = formed.is_whole_again()
    finally:
        if not whole:
            formed.drop()
