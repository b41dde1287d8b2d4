"""Clusters that the scenarios share: one at a time, replaced only after a failure."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from tests.end_to_end.conftest import container_skip_reason
from tests.failures.site import Site
from tests.images.build import LayerFile, build_image, build_layer, publish_demo_images, push_image
from tests.images.busybox import find_busybox
from tests.images.registry import local_registry


@pytest.fixture(scope="session")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if reason := container_skip_reason():
        pytest.skip(reason)
    files = [
        LayerFile("bin", is_directory=True, mode=0o755),
        LayerFile("bin/busybox", find_busybox().read_bytes(), mode=0o755),
        LayerFile("tmp", is_directory=True, mode=0o1777),
    ]
    box = build_image([build_layer(files)], {"Entrypoint": ["/bin/busybox", "sh"]})
    with local_registry(tmp_path_factory.mktemp("registry")) as url:
        publish_demo_images(url)
        push_image(url, "box", "v1", box)
        yield url.removeprefix("http://")


class SharedSite:
    def __init__(self, directories: pytest.TempPathFactory, registry: str) -> None:
        self._directories, self._registry = directories, registry
        self._stack = contextlib.ExitStack()
        self._site: Site | None = None

    def lend(self, nodes: int, request: pytest.FixtureRequest) -> Iterator[Site]:
        """Yield an empty cluster with this many nodes and no alarms."""
        if self._site is None or len(self._site.nodes) != nodes:
            self.discard()
            site = Site(self._directories.mktemp("site"), self._registry, nodes)
            self._site = self._stack.enter_context(site.running())
        failed, is_reusable = request.session.testsfailed, False
        try:
            yield self._site
            if request.session.testsfailed == failed:
                self._site.reset()
                is_reusable = True
        finally:
            if not is_reusable:
                self._site.print_logs()
                self.discard()

    def discard(self) -> None:
        self._site = None
        self._stack.close()


@pytest.fixture(scope="session")
def shared_site(tmp_path_factory: pytest.TempPathFactory, registry: str) -> Iterator[SharedSite]:
    shared = SharedSite(tmp_path_factory, registry)
    yield shared
    shared.discard()


@pytest.fixture
def site(shared_site: SharedSite, request: pytest.FixtureRequest) -> Iterator[Site]:
    """Provide the shared cluster. It has one node, or as many as the module's `NODES`."""
    yield from shared_site.lend(getattr(request.module, "NODES", 1), request)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Print a failure at once, because the summary may be half an hour away."""
    if report.failed:
        print(f"\n{report.longreprtext}", flush=True)
