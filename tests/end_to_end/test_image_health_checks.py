"""A deploy says if a service checks less than its image's `HEALTHCHECK`."""

from __future__ import annotations

import pytest

from tests.end_to_end.conftest import EndToEndCluster
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.compile import compile_server

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300)]

HEALTH_CHECKS = {
    "shell": {"Test": ["CMD-SHELL", "check $PORT"], "Interval": 5 * 10**9, "Retries": 2},
    "none": {"Test": ["NONE"]},
    "invalid": {"Test": "check", "Interval": "5s"},
}
SERVICES = {
    "port": ("shell", "port = 3000; replicas = 2"),
    "worker": ("shell", ""),
    "path": ("shell", 'port = 3000; health { path = "/health" }'),
    "none": ("none", "port = 3000"),
    "invalid": ("invalid", "port = 3000"),
}


async def test_deploy_prints_the_block_once_for_each_service_without_a_real_check(
    cluster: EndToEndCluster,
) -> None:
    layer = build_layer([LayerFile("server", compile_server(), mode=0o755)])
    for tag, check in HEALTH_CHECKS.items():
        config = {"Entrypoint": ["/server"], "Healthcheck": check, "Shell": ["bash", "-c"]}
        push_image(f"http://{cluster.registry}", "checked", tag, build_image([layer], config))
    steps = await cluster.deploy(
        "".join(
            f'service "{name}" {{\nimage = "REG/checked:{tag}"; cpu = 0.05; memory = "32M"\n'
            f"{settings}\n}}\n"
            for name, (tag, settings) in SERVICES.items()
        )
    )
    assert steps[-1][0] == "done", steps
    block = (
        'health { command = ["bash", "-c", "check $PORT"]; interval = "5s"; timeout = "30s"; '
        "unhealthy = 2 }"
    )
    advice = f"and not its image's HEALTHCHECK. To use that, give the service this block: {block}"
    assert [step.message for phase, step in steps if "HEALTHCHECK" in repr(step)] == [
        f"port only checks its port, {advice}",
        f"worker only checks that it runs, {advice}",
    ]
