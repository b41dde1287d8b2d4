"""A new commit starts BuildKit only if its own source builds."""

import pytest

from reconciler.executor.leader.deploy_warm_up import START_BUILDKIT_RPC
from tests.side_effects.outside import Registry, running_cluster
from tests.side_effects.world import REPOSITORY, World

FILES = {
    "shop/app.mill": 'service "web" { build { }; QUICK }\ntask "job" { build { } }\n',
    "shop/Dockerfile": "FROM scratch\n",
    "cache/app.mill": 'service "cache" { image = "registry.test/cache:1"; QUICK }\n',
}


@pytest.mark.slow
def test_source_that_builds_nothing_starts_no_buildkit(tmp_path):
    requests = []

    async def start_buildkit(request):
        requests.append(request)
        return True

    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        world = World(cluster, registry)
        world.write(FILES)
        world.push("Add two stacks")
        for name in ("shop", "cache"):
            world.run(f"mill git add {name} {REPOSITORY} --path {name}")
        for process in cluster.processes.values():
            process.handlers[START_BUILDKIT_RPC] = start_buildkit
        world.run("mill git suspend shop")
        world.write({"notes": "first"})
        world.push("Add notes")
        world.run("mill git sync cache")
        assert not requests

        world.run("mill git resume shop")
        world.write({"notes": "second"})
        world.push("Change the notes")
        world.run("mill git sync shop")
        assert requests
