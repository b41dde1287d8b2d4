"""Two apps and a migration that share one build context."""

from __future__ import annotations

import contextlib
import io
import tempfile
from collections.abc import Iterator

from reconciler.executor.builds.builder import BuildImageRequest, BuildProgress
from reconciler.executor.builds.kept_files import KeptCopy
from reconciler.executor.builds.received_context import ReceivedContext
from reconciler.fsm.images import BaseImage, BuildInputs
from reconciler.fsm.state import State
from reconciler.git.local_build_context import LocalBuildContext
from tests.releases.runtime import make_built_digest
from tests.side_effects.world import REPOSITORY, World

BASE = "registry.test/base:1"
STAGING = "--environment staging --environment-host staging.example.com --secrets npm"
API_BUILD = 'build { dockerfile = "api/Dockerfile"; secrets = ["npm"] }'
FILES = {
    "shop/api.mill": f'service "api" {{\n {API_BUILD}\n port = 80; QUICK\n}}\n'
    f'task "migrate" {{\n {API_BUILD}\n run = "before"\n}}\n',
    "shop/web.mill": 'service "web" {\n build { dockerfile = "web/Dockerfile" }\n'
    ' port = 80; QUICK\n route "shop.example.com" { }\n}\n',
    "shop/api/Dockerfile": "COPY api shared /",
    "shop/web/Dockerfile": "COPY . /",
    "shop/web/Dockerfile.dockerignore": "*\n!web\n!shared\n",
    **{f"shop/{name}/code": "v1" for name in ("api", "web", "shared", "docs")},
}


class Monorepo(World):
    """Its BuildKit requests the paths of the one `COPY` line, and never repeats a digest."""

    def set_up(self) -> None:
        self.builds: list[BuildImageRequest] = []
        self.reports_reads = True
        self.sources: list[str] = []
        self.registry.build = self._build
        self.write(FILES)
        self.push("Add the shop")
        self.run("mill secret set npm first")

    def add_source(self, name: str, options: str = "") -> None:
        self.sources.append(name)
        self.run(f"mill git add {name} {REPOSITORY} --path shop {options}")

    def _build(self, request: BuildImageRequest) -> BuildProgress:
        self.builds.append(request)
        directory = self.checkout / "shop"
        local = LocalBuildContext(directory, ["api/Dockerfile", "web/Dockerfile"])
        if local.content_hash != request.build.content:
            local = LocalBuildContext(directory, [request.build.dockerfile])
        with tempfile.TemporaryFile() as spool:
            packed = io.BytesIO(b"".join(local.stream_chunks()))
            context = ReceivedContext(packed, spool, request.build, KeptCopy())
            context.requested_sources.update(context.dockerfile.decode().split()[1:-1])
            reads = context.describe_reads()
        code = (directory / request.build.dockerfile).with_name("code").read_text()
        if code == "typo":
            return BuildProgress(error="RUN make: exit status 2")
        return BuildProgress(
            digest=make_built_digest(f"{len(self.builds)}-{code}"),
            inputs=BuildInputs(bases=(BaseImage(BASE, self.registry.get_digest(BASE)),)),
            reads=reads if self.reports_reads else None,
        )

    def change(self, **codes: str) -> None:
        self.write({f"shop/{name}/code": code for name, code in codes.items()})

    def commit(self, **codes: str) -> None:
        self.change(**codes)
        self.live = self.push("Change the shop")
        self.run(*(f"mill git sync {name}" for name in self.sources), may_fail=True)

    def add_staging(self) -> None:
        self.add_source("staging", STAGING)
        self.run("mill git gate prod --after staging")

    def rebuild(self, source: str = "prod", options: str = "") -> str:
        return self.run(f"mill git sync {source} --no-cache {options}")

    def list_images(self, service: str) -> list[str]:
        """Return the build's number and the code of each replica, such as `3-v1`."""
        return [version.tag for version in self.cluster.list_versions(service)]

    @property
    def state(self) -> State:
        return self.cluster.processes[self.cluster.log.leader].node.ledger.state

    def show_source(self) -> dict[str, str]:
        return self.reader.get_json("/v1/sources/prod")

    @contextlib.contextmanager
    def expect_work(self, built: str = "", started: str = "") -> Iterator[None]:
        """Fail unless the block builds and starts exactly these workloads."""
        before = self.observe()
        count = len(self.builds)
        yield
        changed = [key for key, value in self.observe().items() if before.get(key) != value]
        builds = sorted(build.service for build in self.builds[count:])
        starts = {key.split(":")[0] for key in changed if key.endswith(".alloc")}
        expected = (sorted(built.split()), set(started.split()))
        assert (builds, starts) == expected, (builds, starts, self.run("mill git list"))
