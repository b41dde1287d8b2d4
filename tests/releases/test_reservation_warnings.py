"""Plans and the status warn if a node's services reserve the memory that mill itself needs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.executor.containerd.cgroups import container_memory_budget
from tests.releases.ordinary_stack import HEALTH, Fault, Stack, running_stack

pytestmark = pytest.mark.slow

WARNING = "the node itself needs the rest"
MB = 10**6


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path) as running:
        yield running


def find_room_bytes(stack: Stack) -> int:
    """Return how much more the services on node-1 may reserve without a warning."""
    memory = stack.reader.get_json("/v1/nodes")["nodes"][0]["memory"]
    return container_memory_budget(memory["total"]) - memory["used"]


def write_cache(stack: Stack, each_bytes: int, replicas: int = 2, extra: str = "") -> None:
    (stack.checkout / "cache.mill").write_text(
        f'service "cache" {{\n image = "registry.test/cache:v1"; nodes = ["node-1"]; {HEALTH}\n'
        f' replicas = {replicas}; memory = "{each_bytes // MB}M"\n {extra}\n}}\n'
    )


def deploy_cache(stack: Stack, options: str = "") -> str:
    result = stack.run(f"mill deploy --yes -f cache.mill {options}")
    assert not result.code, result.text
    return result.text


def test_status_always_warns_and_a_plan_only_if_it_raises_the_reservations(stack: Stack) -> None:
    half_bytes = find_room_bytes(stack) // 2
    recreate = 'strategy = "recreate"'
    write_cache(stack, half_bytes, extra=recreate)
    assert WARNING not in deploy_cache(stack) + stack.run("mill status").text

    write_cache(stack, half_bytes + 2 * MB, extra=recreate)
    assert "the services on node-1 will reserve" in stack.run("mill plan -f cache.mill").text
    assert WARNING in deploy_cache(stack)
    assert stack.run("mill status").text.count(WARNING) == 1
    assert not stack.run("mill status --check").code
    assert WARNING not in stack.run("mill alarms").text
    assert WARNING not in stack.run("mill restart cache").text

    write_cache(stack, half_bytes + MB, extra=recreate)
    assert WARNING not in deploy_cache(stack)
    assert WARNING in stack.run("mill status").text
    assert WARNING not in stack.run("mill scale cache=1").text + stack.run("mill status").text
    assert WARNING in stack.run("mill scale cache=2").text


def test_second_copies_standbys_and_task_runs_do_not_count(stack: Stack) -> None:
    """Two copies of the service fit into the node's memory, but exceed its budget."""
    size_bytes = find_room_bytes(stack) // 2 + 2 * MB
    settings = 'port = 80; watch = "20s"; bake = "10s"; route "cache.example.com" { }'
    settings += "; standby = true"
    write_cache(stack, size_bytes, 1, settings)
    deploy_cache(stack)
    write_cache(stack, size_bytes, 1, f'{settings}\n user = "2"')
    assert WARNING not in stack.run("mill plan -f cache.mill").text
    deploy_cache(stack, "--detach")
    for has_standby in (False, True):
        stack.wait_until(lambda: find_room_bytes(stack) < 0, "two copies run")
        if has_standby:
            stack.wait_until(lambda: stack.cluster.is_idle, "the old copy is on standby")
        assert find_room_bytes(stack) < 0
        assert WARNING not in stack.run("mill status").text
    stack.settle()

    stack.faults["report", "v1"] = Fault("hang")
    (stack.checkout / "report.mill").write_text(
        'task "report" { image = "registry.test/report:v1"; nodes = ["node-1"]\n'
        f' memory = "{size_bytes // MB}M" }}\n'
    )
    assert not stack.run("mill deploy --yes -f report.mill").code
    assert not stack.run("mill run report --detach").code
    assert find_room_bytes(stack) < 0
    assert WARNING not in stack.run("mill status").text
