"""The oracle of rebuilds, on the simulated cluster."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from reconciler.executor.builds.builder import BuildImageRequest, BuildProgress
from reconciler.fsm.secret_encryption import decrypt_secret_value
from tests.releases.runtime import CLUSTER_KEY
from tests.side_effects import outside
from tests.side_effects.monorepo import Monorepo
from tests.side_effects.rebuild_oracle import Image, RebuildOracle

pytestmark = pytest.mark.slow

SEEDS = [
    pytest.param(seed, marks=() if seed in (2, 17) else pytest.mark.soak) for seed in range(24)
]


class SimulatedTeam(Monorepo):
    def set_up(self) -> None:
        super().set_up()
        self.inputs: list[tuple[int, int]] = []
        self.run("mill secret set npm 0")
        self.edit("shop/web.mill", "build {", 'build { secrets = ["npm"];')
        self.push("Use the secret")
        self.git("branch", "idea")
        self.git("push", "-q", "origin", "idea")
        self.add_source("prod")
        self.run("mill git previews prod --host '*.preview.example.com' --secrets npm")

    def _build(self, request: BuildImageRequest) -> BuildProgress:
        secret = decrypt_secret_value(CLUSTER_KEY, "npm", request.secrets[0])
        self.inputs.append((self.registry.moves, int(secret)))
        return super()._build(request)

    def push_codes(self, branch: str, codes: Mapping[str, str]) -> None:
        if branch == "main":
            self.commit(**codes)
            assert self.show_source()["applied"] == self.live, self.show_source()["reason"]
            return
        self.git("switch", "-q", branch)
        self.change(**codes)
        self.git("commit", "-qam", "Try an idea", "--allow-empty")
        self.git("push", "-q", "origin", branch)
        self.run(f"mill git sync prod-{branch}")
        self.git("switch", "-q", "main")

    def hotfix(self, app: str, code: str) -> None:
        self.change(**{app: code})
        self.run(f"mill deploy {app}.mill --yes")
        self.git("checkout", "-q", ".")

    def move_base(self, number: int) -> None:
        self.registry.moves = number

    def read_clock(self) -> float:
        return len(self.builds) + 1

    def read_image(self, service: str) -> Image:
        (tag,) = set(self.list_images(service))
        number, code = tag.split("-")
        return Image(code, *self.inputs[int(number) - 1], int(number))

    def count_replicas(self, service: str) -> int:
        return len(self.list_images(service))


@pytest.mark.parametrize("seed", SEEDS)
def test_random_steps_undo_no_rebuild_rollback_or_hotfix(tmp_path: Path, seed: int) -> None:
    registry = outside.Registry()
    has_staging = seed % 2 == 1
    with outside.running_cluster(tmp_path, registry) as cluster:
        team = SimulatedTeam(cluster, registry)
        team.set_up()
        if has_staging:
            team.add_staging()
        RebuildOracle(team, seed, has_staging=has_staging).play(30)
