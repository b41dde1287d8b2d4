"""Reading container metrics and counters from the kernel. cgroup v2 is tested only with recorded
messages and files.
"""

from pathlib import Path

import pytest
from google.protobuf.any_pb2 import Any

from reconciler.executor.containerd.cgroups import (
    ContainerUsage,
    count_denied_forks,
    count_oom_kills,
    diagnose_memory_controller,
    read_container_usage,
    remove_cgroup,
)
from reconciler.executor.containerd.containers import (
    ContainerExitEvent,
    OomKillEvent,
    ProcessExit,
    parse_task_event,
)
from reconciler.executor.containerd.generated import events_pb2, task_events_pb2

V1_USAGE_FILES = {
    "cpuacct/mill/web/cpuacct.usage": "51234000\n",
    "memory/mill/web/memory.usage_in_bytes": "1052672\n",
    "memory/mill/web/memory.stat": "cache 8192\ninactive_file 0\ntotal_inactive_file 4096\n",
}
V2_USAGE_FILES = {
    "mill/web/cpu.stat": "usage_usec 51234\nuser_usec 30000\nsystem_usec 21234\n",
    "mill/web/memory.current": "1052672\n",
    "mill/web/memory.stat": "anon 40960\ninactive_file 4096\nactive_file 8192\n",
}
V1_OOM_CONTROL = "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"
V2_MEMORY_EVENTS = "low 0\nhigh 0\nmax 40\noom 2\noom_kill 2\noom_group_kill 0\n"


@pytest.mark.parametrize("files", [V1_USAGE_FILES, V2_USAGE_FILES], ids=["v1", "v2"])
def test_usage_is_read_in_the_same_units_from_cgroup_v1_and_v2(
    tmp_path: Path, files: dict[str, str]
) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert read_container_usage("/mill/web", tmp_path) == ContainerUsage(
        cpu_ns=51_234_000, memory_bytes=1_048_576
    )
    assert read_container_usage("/mill/removed", tmp_path) is None


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("memory/mill/web-1/memory.oom_control", V1_OOM_CONTROL),
        ("mill/web-1/memory.events", V2_MEMORY_EVENTS),
    ],
)
def test_oom_kills_are_counted_on_cgroup_v1_and_v2(tmp_path: Path, path: str, text: str) -> None:
    (tmp_path / path).parent.mkdir(parents=True)
    (tmp_path / path).write_text(text)
    assert count_oom_kills("/mill/web-1", tmp_path) == 2
    assert count_oom_kills("/mill/web-2", tmp_path) == 0


def test_remove_cgroup_removes_only_its_subtree_in_every_hierarchy(tmp_path: Path) -> None:
    for path in ("mill-a/one/two", "cpu/mill-a/one", "memory/mill-a", "memory/mill-b", "cpu/other"):
        (tmp_path / path).mkdir(parents=True)
    remove_cgroup("/mill-a", tmp_path)
    remaining = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")}
    assert remaining == {"cpu", "cpu/other", "memory", "memory/mill-b"}
    with pytest.raises(ValueError, match="root"):
        remove_cgroup("/", tmp_path)


def test_task_events_ignore_exec_exits_and_unknown_types() -> None:
    def envelope(kind: str, value: bytes) -> events_pb2.Envelope:
        return events_pb2.Envelope(event=Any(type_url=f"containerd.events.{kind}", value=value))

    main_exit = task_events_pb2.TaskExit(container_id="web-1", id="web-1", exit_status=3)
    main_exit.exited_at.FromMilliseconds(1_700_000_000_123)
    exec_exit = task_events_pb2.TaskExit(container_id="web-1", id="probe-1", exit_status=3)
    oom = task_events_pb2.TaskOOM(container_id="web-1")
    assert parse_task_event(
        envelope("TaskExit", main_exit.SerializeToString())
    ) == ContainerExitEvent("web-1", ProcessExit(3, 1_700_000_000_123))
    assert parse_task_event(envelope("TaskExit", exec_exit.SerializeToString())) is None
    assert parse_task_event(envelope("TaskOOM", oom.SerializeToString())) == OomKillEvent("web-1")
    assert parse_task_event(envelope("TaskPaused", b"")) is None


@pytest.mark.parametrize(
    ("files", "line"),
    [
        ({"sys/fs/cgroup/cgroup.controllers": "cpuset cpu io memory pids\n"}, None),
        (
            {"proc/cgroups": "#name\thierarchy\tnum\tenabled\nmemory\t4\t23\t1\npids\t8\t2\t1\n"},
            None,
        ),
        ({"proc/cgroups": "#name\thierarchy\tnum\tenabled\nmemory\t0\t23\t0\npids\t8\t2\t1\n"}, ""),
        (
            {
                "sys/fs/cgroup/cgroup.controllers": "cpuset cpu io pids\n",
                "boot/cmdline.txt": "moved",
                "boot/firmware/cmdline.txt": "root=/dev/mmcblk0p2",
            },
            "sed -i '1 s/$/ cgroup_enable=memory/' /boot/firmware/cmdline.txt && reboot",
        ),
        (
            {
                "sys/fs/cgroup/cgroup.controllers": "cpuset cpu io pids\n",
                "etc/default/grub": 'GRUB_CMDLINE_LINUX="cgroup_disable=memory"',
            },
            "sed -i 's/cgroup_disable=memory//' /etc/default/grub && update-grub && reboot",
        ),
    ],
)
def test_disabled_memory_controller_is_reported_with_a_fix_command(
    tmp_path: Path, files: dict[str, str], line: str | None
) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    problem = diagnose_memory_controller(tmp_path)
    assert (problem and problem[1]) == line
    assert problem is None or "cgroup_enable=memory" in problem[0]


@pytest.mark.parametrize("hierarchy", ["pids", ""])
def test_refused_forks_are_read_from_cgroup_v1_and_v2(tmp_path: Path, hierarchy: str) -> None:
    assert count_denied_forks("/mill/web-1", tmp_path) == 0
    directory = tmp_path / hierarchy / "mill/web-1"
    directory.mkdir(parents=True)
    (directory / "pids.events").write_text("max 7\n")
    assert count_denied_forks("/mill/web-1", tmp_path) == 7
