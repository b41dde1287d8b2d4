"""Each way in which a container can end."""

from __future__ import annotations

from datetime import datetime
from itertools import pairwise

from tests.failures.rows import covers
from tests.failures.site import Site, shell_workload, wait_for

IDLE = "trap exit TERM; $B sleep 9999 & wait"
WAIT_FOR_SIGNAL = "trap exit TERM; until [ -e /tmp/go ]; do $B sleep 0.2; done; $B rm /tmp/go"
"""Lets the deploy finish before the container misbehaves."""
STATE = 'volume "NAME" { path = "/data"; size = "10M"; backup = false }'
EAT_MEMORY = "$B awk 'BEGIN { s = \"x\"; while (1) s = s s }'"


def deploy_and_break(site: Site, name: str, script: str) -> None:
    """Deploy a healthy service that runs `script` from now on, also after each restart."""
    first_run = f"[ -e /data/broken ] || {{ {WAIT_FOR_SIGNAL}; : > /data/broken; }}"
    site.deploy(shell_workload(name, f"{first_run}; {script}", STATE.replace("NAME", name)))
    site.run("exec", name, "--", "/bin/busybox", "touch", "/tmp/go")


def repair(site: Site, name: str) -> None:
    site.deploy(shell_workload(name, IDLE, STATE.replace("NAME", name)))
    site.wait_for_no_alarms()


@covers(
    "a healthy container exits with 0 after at least 1 s, as with Laravel's `queue:work "
    "--max-jobs` or Symfony's `messenger:consume --time-limit`",
    "a parent replaces its own workers, as with `--max-requests` of gunicorn or "
    "`--max-tasks-per-child` of Celery",
)
def test_planned_exits_raise_no_alarm(site: Site) -> None:
    parent = "trap exit TERM; while :; do $B sh -c '/bin/busybox sleep 1; exit 1'; done"
    site.deploy(shell_workload("queue", "$B sleep 4") + shell_workload("parent", parent))

    def has_restarted_often() -> bool:
        assert site.alarms() == []
        return len(site.events("restarting", "queue")) >= 5

    wait_for(has_restarted_often, timeout_s=90)  # the waits after crashes would add up to 156 s
    assert site.events("restarting", "parent") == []


@covers("it exits with 0 sooner, or before it is healthy, as a program that daemonizes does")
def test_program_that_daemonizes_counts_as_crashed(site: Site) -> None:
    deploy_and_break(site, "daemon", "$B sleep 9999 & exit 0")
    site.wait_for_alarm("restarts:daemon", "foreground")
    repair(site, "daemon")


@covers("it exits with another code, or by a signal such as SIGSEGV")
def test_crashing_container_restarts_after_growing_waits(site: Site) -> None:
    deploy_and_break(site, "crash", "echo it broke; exit 7")
    site.wait_for_alarm("service:crash", also=["restarts:crash"])
    alarm = site.wait_for_alarm("restarts:crash", "exited with code 7")
    assert "it broke" in site.follow_advice(alarm)
    times = [datetime.fromisoformat(event["at"]) for event in site.events("restarting", "crash")]
    first_wait, second_wait, *_ = (later - earlier for earlier, later in pairwise(times))
    assert second_wait > first_wait
    repair(site, "crash")


@covers("its first process exceeds the memory limit")
def test_first_process_that_runs_out_of_memory_is_restarted(site: Site) -> None:
    site.deploy(shell_workload("hungry", f"{WAIT_FOR_SIGNAL}; exec {EAT_MEMORY}"))
    site.run("exec", "hungry", "--", "/bin/busybox", "touch", "/tmp/go")
    alarm = site.wait_for_alarm("oom:hungry", "out of memory", also=["service:hungry"])
    assert "`memory`" in alarm["hint"]
    wait_for(lambda: site.events("restarting", "hungry"))
    site.follow_advice(alarm)
    site.deploy(shell_workload("hungry", IDLE).replace("64M", "128M"))
    site.wait_for_no_alarms()


@covers("a child process exceeds the memory limit, and the parent lives")
def test_parent_survives_a_child_that_runs_out_of_memory(site: Site) -> None:
    site.deploy(shell_workload("forker", f"{WAIT_FOR_SIGNAL}; {EAT_MEMORY}; {EAT_MEMORY}; {IDLE}"))
    site.run_in("forker", ": > /tmp/go")
    site.follow_advice(site.wait_for_alarm("oom:forker", "a process of forker"))
    assert len(site.events("oom_killed", "forker")) == 1
    assert [(row["restarts"], row["status"]) for row in site.allocations("forker")] == [
        (0, "healthy")
    ]
    site.mill("restart", "forker")
    site.wait_for_no_alarms()


@covers("a child process of a task exceeds the memory limit, and the run exits with 0")
def test_run_that_lost_a_process_succeeds_with_an_alarm(site: Site) -> None:
    def task(script: str) -> str:
        return shell_workload("report", script, 'run = "after"', kind="task")

    site.deploy(task(f"{EAT_MEMORY} | $B cat"))
    site.wait_for_alarm("task:report", "out of memory")
    assert site.api("tasks")["runs"][0]["exit_code"] == 0
    site.deploy(task("true"))
    site.wait_for_no_alarms()


@covers("it reaches the limit of 4,096 processes and threads")
def test_container_at_its_process_limit_keeps_running(site: Site) -> None:
    leak = "$B sh -c 'while :; do /bin/busybox sleep 600 & done'; $B killall sleep"
    site.deploy(
        shell_workload("leak", f"{WAIT_FOR_SIGNAL}; {leak}; {IDLE}", "init = true").replace(
            "64M", "1500M"
        )
    )
    site.run_in("leak", ": > /tmp/go")
    site.wait_for_alarm("processes:leak", "limit of processes")
    assert len(site.events("process_limit", "leak")) == 1
    assert [row["restarts"] for row in site.allocations("leak")] == [0]
    site.mill("restart", "leak")
    site.wait_for_no_alarms()


@covers(
    "mill stops it, and it exits, with 143 or any other code",
    "mill stops it, and it ignores the signal or outlasts `stop_timeout`",
)
def test_stopped_containers_raise_no_alarm(site: Site) -> None:
    polite = shell_workload("polite", "trap 'exit 143' TERM; $B sleep 9999 & wait")
    site.deploy(polite + shell_workload("deaf", "exec $B sleep 9999", 'stop_timeout = "2s"'))
    assert "stopped" in site.mill("scale", "polite=0")
    site.mill("scale", "deaf=0")
    wait_for(lambda: site.allocations("polite") == site.allocations("deaf") == [])
    assert len(site.events("stop_killed", "deaf")) == 1
    assert site.events("stop_killed", "polite") == site.alarms() == []


@covers("its health `command` times out")
def test_health_command_that_hangs_is_killed_with_its_children(site: Site) -> None:
    check = '["/bin/busybox", "sh", "-c", "[ ! -e /tmp/hang ] || /bin/busybox sleep 7777; exit 0"]'
    health = f'health {{ command = {check}; interval = "1s"; timeout = "2s" }}'
    site.deploy(shell_workload("stuck", IDLE, health))
    site.run_in("stuck", ": > /tmp/hang")
    site.wait_for_alarm("service:stuck", "timed out")
    assert site.events("unhealthy", "stuck")
    assert site.run_in("stuck", "$B ps").count("sleep 7777") <= 2  # at most the current check
    site.run_in("stuck", "$B rm /tmp/hang")
    site.wait_for_no_alarms()


@covers("a volume exceeds its `size`")
def test_volume_beyond_its_size_warns_and_accepts_writes(site: Site) -> None:
    script = f"$B dd if=/dev/zero of=/data/large bs=1M count=12; {IDLE}"
    manifest = shell_workload("store", script, STATE.replace("NAME", "store"))
    site.deploy(manifest)
    site.follow_advice(site.wait_for_alarm("volume:store", "increase its size"))
    site.run_in("store", "echo more > /data/more")
    site.deploy(manifest.replace('"10M"', '"100M"'))
    site.wait_for_no_alarms()
