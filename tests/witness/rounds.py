"""One round: start an operation, inject a fault, hold it, remove it, and check the invariants.

The checks know the fault's node, and nothing about mill's internals. The package's docstring lists
the invariants W1 to W8.
"""

from __future__ import annotations

import contextlib
import random
import shlex
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec

from tests.machines.cluster import MachineCommandError
from tests.witness.faults import Scene
from tests.witness.notification_check import Incident, judge_notifications
from tests.witness.observer import REQUEST_KINDS
from tests.witness.operations import OPERATIONS
from tests.witness.record import Request
from tests.witness.server_events import FAULTS
from tests.witness.silence_check import find_unnamed_failures
from tests.witness.site import NODES, VOLUMES, Site, wait_for

NOTIFICATION_LIMIT_S = 120
RECOVERY_LIMIT_S = 360
FOLLOW_ADVICE_AFTER_S = 100
"""Longer than an alarm about HTTP errors outlasts the errors."""
CALM_S = 5
LATE_NOTIFICATION_S = 45
"""How long an alarm that remains after the recovery may take to be sent."""
PAST_EVENT_KINDS = ("deploy", "task", "schedule", "restarts", "oom", "backup")
"""The alarms that stay until a later event ends them, as docs/reference/monitoring.md says."""

Alarm = dict[str, Any]


class RoundPlan(msgspec.Struct, frozen=True):
    """`position` selects the faulty node: `leader`, `database`, `migration` or `node-1`."""

    fault: str
    position: str
    operation: str
    seed: int

    def __str__(self) -> str:
        return f"{self.fault}:{self.position}:{self.operation}"


class RoundResult(msgspec.Struct):
    """`notified_after_s` counts from the first failed request, and `advice` lists what was run."""

    plan: RoundPlan
    violations: list[str] = msgspec.field(default_factory=list)
    notified_after_s: float | None = None
    advice: list[str] = msgspec.field(default_factory=list)
    has_recovered: bool = False
    notifications: int = 0
    right_notifications: int = 0


def is_about_past_event(alarm: Alarm) -> bool:
    return alarm["kind"] in PAST_EVENT_KINDS or "could not be moved" in alarm["what"]


def list_recent_requests(site: Site) -> list[Request]:
    return [r for r in site.record.requests[-2000:] if r.ended_at > time.monotonic() - CALM_S]


def find_remaining_problem(site: Site) -> str:
    """Return what does not work yet, or "" if everything does."""
    recent = list_recent_requests(site)
    if failed := [request for request in recent if request.failed]:
        return f"requests fail: {describe_requests(failed)}"
    if len({(r.kind, r.ingress) for r in recent}) < len(REQUEST_KINDS) * len(NODES):
        return "requests get no response"
    if (served := {r.body["release"] for r in recent if r.kind == "small"}) != {site.release}:
        return f"{served} responds instead of {site.release}"
    if not site.record.list_runs("worker", time.monotonic() - 1):
        return "the worker is not running"
    try:
        if (source := site.get("sources/app"))["status"] != "synced":
            return f"the source is {source['status']}: {source['reason']}"
        alarms = [alarm for alarm in site.get("alarms")["alarms"] if not is_about_past_event(alarm)]
    except MachineCommandError as error:
        return str(error)
    return f"an alarm remains: {alarms[0]['id']}: {alarms[0]['what']}" if alarms else ""


def describe_requests(requests: list[Request]) -> str:
    counts = Counter(
        f"{r.kind} at node-{r.ingress}: {r.status} {r.body.get('error', '')[:80]!r}"
        for r in requests
    )
    return "; ".join(f"{count} {text}" for text, count in counts.most_common(4))


class Round:
    def __init__(self, site: Site, plan: RoundPlan) -> None:
        self.site, self.record, self.plan = site, site.record, plan
        self.fault, self.result = FAULTS[plan.fault], RoundResult(plan)
        self.chance = random.Random(f"{plan} {plan.seed}")
        self.alarms: list[Alarm] = []
        self.source_state = ("", "")

    def run(self) -> RoundResult:
        site = self.site
        self.scene = self._choose_scene()
        with self.fault.apply(self.scene) as inject:
            self.operation = OPERATIONS[self.plan.operation](self.scene, self.chance)
            self.old_alarms = {(a["id"], a["since"]) for a in site.get("alarms")["alarms"]}
            self.started_at = time.monotonic()
            command = threading.Thread(target=self.operation.run, daemon=True)
            command.start()
            self._wait_for_moment(command)
            site.log(f"injecting {self.plan.fault} at node-{self.scene.node}")
            self.injected_at = time.monotonic()
            inject()
            self._hold_fault()
            site.log("removing the fault")
        removed_at = time.monotonic()
        self._wait_for_recovery(command)
        self._check_notifications(removed_at)
        for violation in find_unnamed_failures(self.record, self.started_at, time.monotonic()):
            self._report("W8", violation)
        self._check_overlaps()
        self._check_spared_requests()
        if self.result.has_recovered:
            recent = [request for request in list_recent_requests(site) if not request.failed]
            self._check_writes()
            if self.operation.exit_code == 0:
                for violation in self.operation.check_success(recent):
                    self._report("W3", violation)
            self.operation.clean_up()
        return self.result

    def _report(self, invariant: str, text: str) -> None:
        if f"{invariant}: {text}" not in self.result.violations:
            self.site.log(f"VIOLATION {invariant}: {text}")
            self.result.violations.append(f"{invariant}: {text}")

    def _choose_scene(self) -> Scene:
        site = self.site
        database = site.find_volume_node("db")
        others = tuple(node for node in NODES if node != database)
        # A second run of the migration needs the leader and the database, so they stay connected.
        is_migration = self.plan.position == "migration"
        site.migration_nodes = others if is_migration else NODES
        site.elect(*{"migration": (database,), "node-1": (1,)}.get(self.plan.position, others))
        if not wait_for(lambda: not find_remaining_problem(site), RECOVERY_LIMIT_S):
            raise MachineCommandError(f"before the round, {find_remaining_problem(site)}")
        leader = site.cluster.leader()
        third = next(node for node in NODES if node not in (leader, database))
        site.log(f"the leader is node-{leader}, and the database is on node-{database}")
        if self.plan.position == "node-1":
            return Scene(site, *NODES)
        if self.plan.position == "database":
            return Scene(site, database, leader, third)
        return Scene(site, leader, third, database)

    def _wait_for_moment(self, command: threading.Thread) -> None:
        if self.plan.position == "migration":
            wait_for(lambda: self.record.list_runs("migrate", self.started_at), 90)
            run = self.record.list_runs("migrate", self.started_at)[0]
            self.scene.node = int(run.node.removeprefix("node-"))
            self.scene.peer, self.scene.bystander = (n for n in NODES if n != self.scene.node)
        elif not self.fault.operations:  # otherwise at once, or the operation may not need it
            command.join(self.chance.uniform(0.3, self.operation.duration_s))

    def _observe(self) -> None:
        """Read the alarms and the source's status as a user would, and log their changes."""
        with contextlib.suppress(MachineCommandError):
            alarms = self.site.get("alarms", self.scene.bystander)["alarms"]
            if [alarm["id"] for alarm in alarms] != [alarm["id"] for alarm in self.alarms]:
                lines = (
                    f"\n  {a['id']} [{a['severity']}, cause {a['cause'] or '-'}] "
                    f"{a['what']} | {a['line']}"
                    for a in alarms
                )
                self.site.log(f"alarms:{''.join(lines)}")
            self.alarms = alarms
            source = self.site.get("sources/app", self.scene.bystander)
            if self.source_state != (state := (source["status"], source["reason"])):
                self.source_state = state
                self.site.log("source: {}: {}".format(*state))
                self._check_blame(source)

    def _check_blame(self, source: dict[str, Any]) -> None:
        is_good = source["head"] == self.site.commit and "-" not in self.site.release
        if source["status"] != "failing" or not is_good or self._has_watch_reverted_head():
            return
        # A reason that names the failing registry blames no commit.
        excuses = self.fault.names if self.fault.operations else ()
        if not any(text in source["reason"] for text in excuses):
            self._report("W2", f"a good commit is blamed: {source['reason']}")

    def _has_watch_reverted_head(self) -> bool:
        deploys = self.site.get("deploys", self.scene.bystander)["deploys"]
        return any(d["reverted_by"] and d["origin"]["commit"] == self.site.commit for d in deploys)

    def _hold_fault(self) -> None:
        """Wait for the fault's time, and for as long as W1 needs to judge an outage."""
        outage_start = None
        earliest_end = time.monotonic() + (self.fault.hold_s if self.fault.is_pair else 0)

        def may_end() -> bool:
            nonlocal outage_start
            self._observe()
            now = time.monotonic()
            outage_start = self.record.find_outage_start(self.injected_at, now)
            if now < earliest_end:
                return False
            if outage_start is not None:
                return now > outage_start + NOTIFICATION_LIMIT_S
            return now > self.injected_at + self.fault.hold_s

        wait_for(may_end, 3 * NOTIFICATION_LIMIT_S)
        failed = [r for r in self.record.list_requests(self.injected_at) if r.failed]
        self.site.log(f"{len(failed)} requests failed: {describe_requests(failed)}")
        if outage_start is not None:
            self._check_outage_is_reported(outage_start)
        self._check_most_urgent_alarm()

    def _check_outage_is_reported(self, outage_start: float) -> None:
        serious = {
            alarm["id"]
            for alarm in self._list_new_alarms()
            if alarm["severity"] != "soon" and not is_about_past_event(alarm)
        }
        received = [
            notification
            for notification in self.record.notifications
            if notification.received_at > self.injected_at and notification.alarm_ids & serious
        ]
        if received:
            self.result.notified_after_s = max(0, received[0].received_at - outage_start)
            self.site.log(
                f"notified after {self.result.notified_after_s:.0f} s: {received[0].title}"
            )
        if not received or self.result.notified_after_s > NOTIFICATION_LIMIT_S:
            self._report(
                "W1", f"requests failed for {NOTIFICATION_LIMIT_S} s without a notification"
            )
        check = self.site.mill(self.scene.bystander, "status", "--check")
        if not (check.returncode and serious):
            self._report("W1", "requests fail, but no new alarm fails `mill status --check`")

    def _list_new_alarms(self) -> list[Alarm]:
        return [
            alarm
            for alarm in self.alarms
            if (alarm["id"], alarm["since"]) not in self.old_alarms
            and alarm["kind"] not in self.operation.own_alarms
        ]

    def _check_most_urgent_alarm(self) -> None:
        for alarm in self._list_new_alarms()[:1]:
            # A fault that has ended has no alarm of its own.
            suspect = alarm["hint"].partition("an earlier fault: ")[2]
            text = " ".join([alarm["id"], alarm["what"], *alarm.get("also", ()), suspect])
            if not any(name in text for name in (f"node-{self.scene.node}", *self.fault.names)):
                self._report("W2", f"the most urgent alarm does not name the fault: {text}")

    def _wait_for_recovery(self, command: threading.Thread) -> None:
        removed_at, problem = time.monotonic(), ""

        def has_command_ended() -> bool:
            self._observe()
            return not command.is_alive()

        def has_recovered() -> bool:
            nonlocal problem
            self._observe()
            problem = find_remaining_problem(self.site)
            if problem and time.monotonic() > removed_at + FOLLOW_ADVICE_AFTER_S:
                self._follow_advice(problem)
            return not problem

        if not wait_for(has_command_ended, RECOVERY_LIMIT_S):
            self._report("W5", "the operation's command does not end")
            return
        self.operation.follow_up()
        self._retry_reverted_commit()
        remaining_s = removed_at + RECOVERY_LIMIT_S - time.monotonic()
        self.result.has_recovered = wait_for(has_recovered, remaining_s)
        if self.result.has_recovered:
            self.site.log(f"recovered after {time.monotonic() - removed_at:.0f} s")
        else:
            self._report("W5", f"{RECOVERY_LIMIT_S} s after the fault, {problem}")

    def _retry_reverted_commit(self) -> None:
        """Deploy a good commit again, as the manual says, if the fault has failed its watch.

        No alarm suggests that, because only a user can know that the commit was not the cause.
        """
        if self.source_state[0] == "failing" and self._has_watch_reverted_head():
            self.result.advice.append("mill git sync app --retry")
            self.site.mill(self.scene.bystander, "git", "sync", "app", "--retry")

    def _follow_advice(self, problem: str) -> None:
        """Run the first command of an alarm that has not been run yet, and confirm it."""
        for alarm in self.alarms:
            line = alarm["line"]
            if not line or line in self.result.advice:
                continue
            self.site.log(f"following the advice of {alarm['id']}, because {problem}")
            self.result.advice.append(line)
            program, *args = shlex.split(line)
            if program == "mill":
                if "--yes" in self.site.mill(self.scene.bystander, *args).stderr:
                    self.site.mill(self.scene.bystander, *args, "--yes")
            elif program == "rm" and Path(*args).is_relative_to(self.site.cluster.directory):
                Path(*args).unlink()
            return

    def _check_notifications(self, removed_at: float) -> None:
        wait_for(lambda: not self.site.get("alarms")["alarms"], LATE_NOTIFICATION_S)
        names = () if self.fault.is_quiet else (f"node-{self.scene.node}", *self.fault.names)
        incident = Incident(self.started_at, removed_at, names)
        for message, flaw in judge_notifications(self.record, incident):
            after_s = message.received_at - self.injected_at
            self.site.log(f"notification after {after_s:.0f} s: {message.title} {message.affected}")
            self.result.notifications += 1
            self.result.right_notifications += not flaw
            if flaw:
                self._report("W7", f"a notification {flaw}: {message.title}")

    def _check_overlaps(self) -> None:
        for role in ("worker", "migrate", "report"):
            for first, second in self.record.list_overlaps(role, self.started_at):
                seconds = min(first.last_tick, second.last_tick) - second.first_tick
                nodes = f"{first.node} and {second.node}"
                self._report("W4", f"{role} ran twice at once for {seconds:.1f} s, on {nodes}")

    def _check_writes(self) -> None:
        for volume in VOLUMES:
            now = time.monotonic()
            lost = self.record.list_acknowledged_rows(volume, 0, now) - self.site.read_rows(volume)
            kept_until = self.scene.may_lose_writes_since.get(volume, now)
            promised = self.record.list_acknowledged_rows(volume, 0, kept_until)
            if broken := lost & promised - self.site.lost_rows[volume]:
                self._report("W4", f"{len(broken)} acknowledged writes to {volume} are lost")
            self.site.lost_rows[volume] |= lost

    def _check_spared_requests(self) -> None:
        operation = self.operation
        # After a failed command, the pause lasts until mill has undone it.
        pause_end = operation.ended_at + 1 if operation.exit_code == 0 else time.monotonic()
        failed = [
            request
            for request in self.record.list_requests(self.started_at)
            if request.failed
            and request.ingress != self.scene.node
            and not request.body.get("release", "").endswith("-errors")
            and not (request.kind in operation.paused_kinds and request.sent_at < pause_end)
        ]
        if failed and self.fault.spares_requests:
            first, last = (
                pick(r.sent_at for r in failed) - self.injected_at for pick in (min, max)
            )
            period = f"from {first:.1f} to {last:.1f} s after the fault began"
            self._report(
                "W6", f"{len(failed)} requests failed, {period}: {describe_requests(failed)}"
            )
