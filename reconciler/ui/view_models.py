"""View models built only from API responses: deploys, running services, history and alarms."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta

import msgspec

from reconciler.language.alarm_kinds import AlarmKind, get_alarm_traits
from reconciler.ui.change_list import (
    add_running_commit_to_deploy_row,
    changes_for_display,
    describe_change_before_alarm,
)
from reconciler.ui.formatting import (
    Json,
    capitalize_and_add_period,
    format_time_span,
    format_user_name,
    join_names,
    parse_timestamp,
    revision_label,
    seconds_between,
)

# -- deploys and their timelines -------------------------------------------------------------------

IN_PROGRESS_OUTCOMES = ("running", "rolling_back")
ALLOCATION_PHASES = (
    ("scheduled", "Scheduled"),
    ("pulled", "Pulled"),
    ("starting", "Started"),
    ("healthy", "Healthy"),
    ("routed", "Routed"),
)
"""The phases of an allocation, labelled as in `mill deploy`."""
TIMELINE_SCALES_S = (10, 20, 30, 60, 120, 300, 600, 1800, 3600)
"""Fixed timeline lengths for a running deploy, so that the bars do not shrink with each update."""
TICK_INTERVALS_S = (0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 3600)
MAX_TICKS = 8


def add_deploy_display_fields(deploy: Json) -> Json:
    """Add display fields to a deploy: its author, summary, origin and failure.

    `culprit` is the service or task that caused the failure.
    """
    origin, reason = deploy["origin"], deploy["reason"]
    names = [
        item["name"]
        for item in (*deploy["services"], *deploy["tasks"])
        if item["action"] != "unchanged"
    ]
    live = deploy["outcome"] in IN_PROGRESS_OUTCOMES
    # The reason starts with the id of an allocation or a run if a container failed.
    container_of = max(
        (name for name in names if reason.startswith(f"{name}-")), key=len, default=""
    )
    culprit = deploy.get("failed_for") or container_of
    change = deploy.get("change") or {
        "summary": origin["subject"] or join_names(names),
        "by": origin["author"] or origin["token"],
        "preview": "",
        "commits": {},
    }
    commits = {commit["commit"][:7] for commit in change["commits"].values()}
    return {
        **deploy,
        "names": names,
        "what": change["summary"],
        "preview": change["preview"],
        "who": format_user_name(change["by"]),
        "source": origin["source"],
        "touched": "",
        "manual": origin["kind"] == "manual",
        "kept": commits.pop() if len(commits) == 1 else "",
        "commit": origin["commit"][:7],
        "git": origin["kind"] == "git" and bool(origin["commit"]),
        "live": live,
        "failed": not live and deploy["outcome"] != "deployed",
        "building": deploy.get("building", ()),
        "culprit": culprit,
        "container": reason.split()[0] if container_of else "",
        "failure": _describe_failure(deploy, culprit, bool(container_of)),
    }


def _describe_failure(deploy: Json, culprit: str, container_failed: bool) -> str:
    """Say in a few words what failed; "" if no single service or task caused the failure."""
    if not culprit:
        return ""
    if deploy.get("build_failed"):
        return f"{culprit} could not be built"
    if any(task["name"] == culprit for task in deploy["tasks"]):
        return f"{culprit} failed"
    return f"{culprit} never became healthy" if container_failed else f"{culprit} could not start"


def find_deploy(deploys: Iterable[Json], ident: str) -> Json | None:
    """Return the deploy with the id `ident`, or the deploy that followed from the image build with
    that id, or None.
    """
    return next(
        (deploy for deploy in deploys if ident in (deploy["id"], deploy.get("build"))), None
    )


def index_deploys_by_revision(state: Json) -> dict[tuple[str, int], Json]:
    """Map each (service, revision) to the deploy that created the revision."""
    deploys = [
        add_deploy_display_fields(deploy)
        for deploy in state["deploys"]
        if deploy["outcome"] == "deployed"
    ]
    return {
        (service["name"], service["to"]): add_running_commit_to_deploy_row(deploy, service["name"])
        for deploy in reversed(deploys)
        for service in deploy["services"]
    }


def build_deploy_timeline(state: Json, deploy: Json) -> Json:
    """Build the timeline on a deploy's page.

    It has a row for each new allocation and task run, the period after the traffic switch, and the
    number of allocations past each phase. Bars are (start, length) in percent of the total time.
    """
    now = state["now"]
    elapsed_s = (
        seconds_between(deploy["started_at"], now)
        if deploy["live"]
        else max(deploy["elapsed"], 0.1)
    )
    total_s = (
        next((item for item in TIMELINE_SCALES_S if item > elapsed_s), elapsed_s)
        if deploy["live"]
        else elapsed_s
    )
    rows, phase_times, failure_reason = _collect_phase_times(state["events"], deploy, elapsed_s)
    is_rolling_back = "rolling_back" in phase_times
    live, end_s = deploy["live"] and not is_rolling_back, phase_times.get("rolling_back", elapsed_s)

    def to_percent_span(start_s: float, end: float) -> tuple[float, float]:
        return round(100 * start_s / total_s, 2), round(
            max(0.0, 100 * (end - start_s) / total_s), 2
        )

    for row in rows:
        at = row["at"]
        start, end = at.get("starting", end_s), at.get("healthy", end_s)
        pulled = min(start, phase_times.get("pulled", end_s))
        row |= {
            "pull": to_percent_span(at["scheduled"], pulled),
            "wait": to_percent_span(pulled, start),
            "start": to_percent_span(start, end),
            "took": format_time_span(end - start),
            "state": "ready" if "healthy" in at else "busy" if live else "failed",
        }
    return {
        "rows": rows,
        "steps": _summarize_phases([row for row in rows if not row["task"]], phase_times, live),
        "why": failure_reason,
        "rollback_at": to_percent_span(end_s, end_s)[0] if is_rolling_back else None,
        "switched": to_percent_span(phase_times["routed"], elapsed_s)
        if "routed" in phase_times
        else None,
        "passed": to_percent_span(0, elapsed_s),
        "ticks": _timeline_ticks(total_s),
    }


def summarize_deploy_progress(timeline: Json) -> str:
    """Summarize the timeline of a running deploy in a few words."""
    if timeline["rollback_at"] is not None:
        return "rolling back"
    if timeline["switched"]:
        return "traffic switched; stopping old containers"
    step = next(
        (phase for phase in timeline["steps"] if phase["state"] == "now"), timeline["steps"][-1]
    )
    if not step["of"]:
        return "no containers started yet"
    return f"{step['count']} of {step['of']} {step['name'].lower()}"


def _collect_phase_times(
    events: list[Json], deploy: Json, elapsed_s: float
) -> tuple[list[Json], dict[str, float], str]:
    """Return a deploy's timeline rows, the times of its overall phases, and its failure reason.

    Each row holds the seconds at which an allocation or run reached each phase. Tasks that run
    before the allocations come first, and those that run afterwards come last.
    """
    rows: dict[str, Json] = {}
    phase_times: dict[str, float] = {}
    failure_reason = deploy["reason"]
    for event in (item for item in events if item["deploy"] == deploy["id"]):
        data, phase = event["data"], event["data"].get("phase", "")
        at = min(seconds_between(deploy["started_at"], event["at"]), elapsed_s)
        name = data.get("alloc") or data.get("run", "")
        if phase == "scheduled":
            rows[name] = {"name": name, "node": data["node"], "task": False, "turn": 1, "at": {}}
        if phase == "task":
            has_started = any("starting" in row["at"] for row in rows.values())
            run = rows.setdefault(
                name,
                {
                    "name": name,
                    "node": data["node"],
                    "task": True,
                    "turn": 2 if has_started else 0,
                    "at": {"scheduled": at, "starting": at},
                },
            )
            run["at"] |= {"healthy": at} if "elapsed" in data else {}
        elif name in rows:
            rows[name]["at"].setdefault(phase, at)
        elif "image" not in data and "service" not in data:
            phase_times[phase], failure_reason = at, data.get("reason", failure_reason)
    return sorted(rows.values(), key=lambda row: row["turn"]), phase_times, failure_reason


def _summarize_phases(rows: list[Json], phase_times: dict[str, float], live: bool) -> list[Json]:
    """Return a summary of each deploy phase: how many allocations have passed it, and whether its
    state is `done`, `now`, `failed` or `next`.
    """
    steps: list[Json] = []
    for phase, label in ALLOCATION_PHASES:
        count = len(rows) if phase in phase_times else sum(phase in row["at"] for row in rows)
        at = phase_times.get(phase, max((row["at"].get(phase, 0) for row in rows), default=0))
        reached = all(step["state"] == "done" for step in steps)
        state = (
            "done"
            if rows and count == len(rows)
            else "next"
            if not reached
            else "now"
            if live
            else "failed"
        )
        steps.append(
            {
                "name": label,
                "state": state,
                "count": count,
                "of": len(rows),
                "at": format_time_span(at) if at >= 0.1 else "",
            }
        )
    return steps


def _timeline_ticks(total_s: float) -> list[tuple[str, float]]:
    step = next((item for item in TICK_INTERVALS_S if total_s / item <= MAX_TICKS), total_s)
    times = [step * n for n in range(int(total_s / step) + 1)]
    return [
        (f"{at:g} s" if at < 100 else format_time_span(at), round(100 * at / total_s, 2))
        for at in times
    ]


# -- services, routes and schedules ----------------------------------------------------------------

SOURCE_STATUS_DISPLAY = {
    "synced": ("ok", "Synced.", ""),
    "deploying": ("busy", "Syncing: deploying the latest commit.", ""),
    "waiting": ("busy", "Pending: waiting for another deploy or for capacity.", ""),
    "failing": ("bad", "Sync failed.", "Fix the error and push."),
    "unreachable": ("bad", "Repository unreachable.", "Check the repository URL and credentials."),
    "held": (
        "warn",
        "Held: the latest commit needs approval.",
        "Review the reason, then approve or revert.",
    ),
    "gated": ("busy", "Gated: the latest commit is waiting at a release gate.", ""),
    "suspended": ("intentional", "Suspended: new commits are not deployed.", ""),
}
"""The icon, summary and advice for each status of a source."""


def group_services_by_deploy(state: Json) -> list[Json]:
    """Group the services and their allocations by the deploy that created them, newest deploy
    first, for the service list page.

    Allocations that a running deploy has started already appear under that deploy.
    """
    deploys_by_revision, groups = index_deploys_by_revision(state), dict[str, Json]()
    running = {
        name: item
        for item in map(add_deploy_display_fields, state["running"])
        for name in item["names"]
    }
    for service in state["services"]:
        live = [item for item in service["allocations"] if item["revision"] <= service["revision"]]
        new = [item for item in service["allocations"] if item["revision"] > service["revision"]]
        live_deploy = deploys_by_revision.get((service["name"], service["revision"]))
        running_deploy = running.get(service["name"])
        parts = [
            (
                live_deploy,
                service
                | {"allocations": live, "touched": live_deploy["touched"] if live_deploy else ""},
            )
        ]
        if new and running_deploy:
            healthy = sum(item["status"] == "healthy" for item in new)
            parts.append(
                (
                    running_deploy,
                    service
                    | {
                        "allocations": new,
                        "image": "",
                        "replicas": {"desired": len(new), "healthy": healthy},
                    },
                )
            )
        for deploy, part in parts:
            ident = deploy["id"] if deploy else ""
            groups.setdefault(ident, {"change": deploy, "services": []})["services"].append(part)
    return sorted(
        groups.values(),
        reverse=True,
        key=lambda item: item["change"]["started_at"] if item["change"] else "",
    )


def service_group_matches_search(group: Json, search: str) -> bool:
    """Return whether a deploy, its services or its allocations match all search terms."""
    change = group["change"] or {"what": "", "who": "", "commit": "", "source": ""}
    text = " ".join(
        (
            change["what"],
            change["who"],
            change["commit"],
            change["source"],
            *(f"{service['name']} {service['image']}" for service in group["services"]),
            *(
                f"{alloc['id']} {alloc['node']}"
                for service in group["services"]
                for alloc in service["allocations"]
            ),
        )
    ).lower()
    return all(term in text for term in search.lower().split())


def services_waiting_for_volume(state: Json) -> dict[str, str]:
    """Return a status text for each service that waits for the node that has its volume."""
    return {
        name: f"waiting for {volume['node']}"
        for volume in state["volumes"]
        if volume["status"] == "waiting"
        for name in volume["services"]
    }


def list_planned_changes(plan: Json | None, deploy: Json) -> list[tuple[str, Json]]:
    """Return (service, field change) pairs from a commit's plan; empty if there is no plan."""
    if plan is None:
        return []
    changed = {item["name"]: item["changes"] for item in plan["services"]}
    return [(name, item) for name in deploy["names"] for item in changed.get(name, ())]


def build_route_rows(state: Json) -> list[Json]:
    """Return the routes, with `fault` set to "down" if the service has no healthy replica."""
    down = {item["name"] for item in state["services"] if not item["replicas"]["healthy"]}
    return [
        {**item, "fault": "down" if item["service"] in down else ""} for item in state["routes"]
    ]


def build_host_rows(state: Json) -> list[Json]:
    """Return each host with its routes and its certificate's remaining lifetime, failing hosts
    first.
    """
    certified = {item["host"]: item for item in state["certificates"]}
    rows, all_routes = [], build_route_rows(state)
    for name in sorted({item["host"] for item in state["routes"]}):
        cert = {"since": "", "ends": "", "error": "", "next_try": ""} | certified.get(name, {})
        remaining_fraction = (
            seconds_between(state["now"], cert["ends"])
            / seconds_between(cert["since"], cert["ends"])
            if cert["ends"]
            else 0.0
        )
        rows.append(
            {
                **cert,
                "name": name,
                "left": round(100 * remaining_fraction, 1),
                "routes": [item for item in all_routes if item["host"] == name],
            }
        )
    return sorted(rows, key=lambda item: not item["error"])


def describe_schedule(task: Json) -> str:
    """Describe when a task runs: `daily at 07:00, Europe/Berlin`. Other cron expressions are shown
    as is.
    """
    if task["run"]:
        return f"{task['run']} a deploy that changes it"
    if not task["schedule"]:
        return "on demand"
    zone = f", {task['timezone']}" if task["timezone"] != "UTC" else " UTC"
    match task["schedule"].split():
        case [minute, "*", "*", "*", "*"] if minute.startswith("*/"):
            return f"every {minute[2:]} min"
        case [minute, "*", "*", "*", "*"] if minute.isdigit():
            return f"hourly at :{int(minute):02}"
        case [minute, hour, "*", "*", "*"] if minute.isdigit() and hour.isdigit():
            return f"daily at {int(hour):02}:{int(minute):02}{zone}"
        case _:
            pass
    return f"{task['schedule']}{zone}"


# -- recent history: time axes and events ----------------------------------------------------------

TICK_MINUTES_BY_HOURS = {1: 15, 3: 60, 6: 120, 12: 180, 24: 360, 168: 1440}
"""The minutes between ticks, for each length of a history axis in hours."""


class EventHistoryTimeAxis(msgspec.Struct, frozen=True):
    """A time axis over the last `hours`, with positions in percent. The right edge is now."""

    now: str
    hours: int

    def position(self, at: str) -> float:
        """Return the position of a timestamp on the axis, in percent."""
        return round(min(100.0, max(0.0, 100 - seconds_between(at, self.now) / 36 / self.hours)), 2)

    def contains(self, at: str) -> bool:
        """Return whether a timestamp is recent enough to be on the axis."""
        return seconds_between(at, self.now) < 3600 * self.hours

    @property
    def ticks(self) -> list[tuple[float, str]]:
        """Return the positions and labels of round times, or of days if the axis covers a week."""
        end, step = parse_timestamp(self.now), TICK_MINUTES_BY_HOURS[self.hours]
        last = end - timedelta(minutes=(60 * end.hour + end.minute) % step, seconds=end.second)
        marks = [last - timedelta(minutes=step * n) for n in range(60 * self.hours // step)]
        return [
            (self.position(item.isoformat()), f"{item:%a}" if self.hours > 24 else f"{item:%H:%M}")
            for item in reversed(marks)
        ]


def shortest_history_axis_for(now: str, timestamps: list[str]) -> EventHistoryTimeAxis:
    """Return the shortest time axis that includes all given timestamps from the last 24 hours."""
    ages = [seconds_between(at, now) / 3600 for at in timestamps if at]
    furthest = max([age for age in ages if age < 24], default=0)
    return EventHistoryTimeAxis(
        now,
        next(hours for hours in TICK_MINUTES_BY_HOURS if hours > 1.04 * furthest or hours == 24),
    )


NOTABLE_EVENTS = {
    "backed_up": ("ok", "{subject} was backed up"),
    "backup_failed": ("bad", "Backup of {subject} failed"),
    "backup_verified": ("ok", "A backup of {subject} was verified"),
    "certificate_failed": ("bad", "Certificate request for {subject} failed"),
    "moved": ("ok", "Volume {subject} was moved"),
    "node_joined": ("ok", "{subject} joined the cluster"),
    "oom_killed": ("bad", "{subject} ran out of memory"),
    "process_limit": ("bad", "{subject} reached its process limit"),
    "run_failed": ("bad", "{subject} failed"),
    "source_added": ("ok", "Source {subject} was added"),
    "store_set": ("ok", "Backup location set to {subject}"),
    "unhealthy": ("bad", "{subject} failed its health check"),
}
"""Notable events that are not in the list of changes, with their signs."""


def build_event_history(state: Json, *, previews: bool = False) -> list[Json]:
    """Return the changes and other notable events, newest first. A deploy is a single line."""
    ends = {
        event["deploy"]: event["index"]
        for event in state["events"]
        if event["event"] in ("done", "failed")
    }
    lines = [
        {
            "index": ends.get(change["deploy"], change["index"]),
            "at": change["at"],
            "sign": change["sign"],
            "words": change["summary"],
            "more": ": ".join(filter(None, (change["who"], change["detail"] or change["effect"]))),
        }
        for change in changes_for_display(state, previews=previews)
    ]
    for event in state["events"]:
        data = event["data"]
        if data.get("kind") in NOTABLE_EVENTS:
            sign, template = NOTABLE_EVENTS[data["kind"]]
            lines.append(
                {
                    "index": event["index"],
                    "at": event["at"],
                    "sign": sign,
                    "words": template.format(**data),
                    "more": data.get("message", ""),
                }
            )
    return sorted(lines, key=lambda line: (line["at"], line["index"]), reverse=True)


def diff_cluster_states(past: Json, now: Json) -> list[tuple[str, str, str]]:
    """Return (name, past value, current value) for each service, node and source that
    has changed.
    """
    changes = []
    for kind, describe in (
        ("services", _describe_service),
        ("nodes", _describe_node),
        ("sources", _describe_source),
    ):
        old, new = (
            {item["name"]: describe(item) for item in snapshot[kind]} for snapshot in (past, now)
        )
        changes += [
            (name, old.get(name, "not present"), new.get(name, "removed"))
            for name in sorted({*old, *new})
            if old.get(name) != new.get(name)
        ]
    return changes


def _describe_service(service: Json) -> str:
    return (
        f"{revision_label(service)}, {service['replicas']['healthy']} of "
        f"{service['replicas']['desired']} "
        "healthy"
    )


def _describe_node(node: Json) -> str:
    return "drained" if node["status"] == "draining" else str(node["status"])


def _describe_source(source: Json) -> str:
    return (source["applied"] or "none")[:7] + (", out of sync" if "out_of_sync" in source else "")


# -- alarms: the most severe first, each root cause with its symptoms ------------------------------

RANK_OUTAGE, RANK_FAILURE, RANK_WARNING, RANK_INTENTIONAL = range(4)
"""Display order: clients are affected; something failed; it can wait; a user intended it."""
MAX_SYMPTOMS = 3


class AlarmCard(msgspec.Struct, frozen=True, kw_only=True):
    """A root-cause alarm and its symptoms, prepared for display.

    `effects`: the symptoms. `author`: who made the last change. `evidence`: the container's last
    log line. `commands`: commands with their descriptions, introduced by `commands_intro`.
    `subjects`: the subjects of all alarms in the group. `icon`: `bad` (failed), `warn` (will fail)
    or `intentional`.
    """

    rank: int
    summary: str
    effects: str = ""
    since: str = ""
    impact: str = ""
    author: str = ""
    commit: str = ""
    change: str = ""
    evidence: str = ""
    next_step: str = ""
    link: tuple[str, str] = ("", "")
    commands_intro: str = ""
    commands: tuple[tuple[str, str], ...] = ()
    subjects: tuple[str, ...] = ()
    icon: str = "bad"


def build_alarm_cards(state: Json) -> list[AlarmCard]:
    """Group the active alarms by root cause, and return one display card for each group, the most
    severe first.
    """
    groups: list[list[Json]] = []
    for item in state["alarms"]:  # The API lists each cause directly before its symptoms.
        if item["cause"] and groups:
            groups[-1].append(item)
        else:
            groups.append([item])
    cards = [_build_alarm_card(state, root, symptoms) for root, *symptoms in groups]
    return sorted(cards, key=lambda item: item.rank)


def _build_alarm_card(state: Json, root: Json, symptoms: list[Json]) -> AlarmCard:
    kind, subject = root["kind"], root["subject"]
    traits = get_alarm_traits(kind)
    is_intentional = traits.is_intentional
    icon = "intentional" if is_intentional else "warn" if root["severity"] == "soon" else "bad"
    deploy = _find_related_deploy(state, kind, subject)
    last_change = None if deploy and deploy["failed"] else describe_change_before_alarm(root)
    effects = " ".join(_alarm_sentence(alarm) for alarm in symptoms[:MAX_SYMPTOMS])
    if len(symptoms) > MAX_SYMPTOMS:
        effects += f" And {len(symptoms) - MAX_SYMPTOMS} more."
    link_path = traits.page.format(subject)
    summary = _alarm_sentence(root)
    failed = deploy is not None and deploy["failed"]
    intro, command, description = traits.command_intro, root["line"], traits.command_description
    if kind == AlarmKind.SOURCE and failed:
        intro, description = "If the failure was transient:", "Retry the same commit"
        command = f"mill git sync {subject} --retry"
    if deploy and deploy["failed"]:
        target = deploy["culprit"] or join_names(deploy["names"])
        summary, effects = (
            f"The deploy of {target} failed.",
            f"{capitalize_and_add_period(deploy['reason'])} {effects}",
        )
    return AlarmCard(
        rank=RANK_INTENTIONAL
        if is_intentional
        else {"now": RANK_OUTAGE, "failed": RANK_FAILURE, "soon": RANK_WARNING}[root["severity"]],
        summary=summary,
        effects=effects.strip(),
        since=root["since"] or "",
        icon=icon,
        impact=root["who"],
        next_step=capitalize_and_add_period(root["hint"]) if root["hint"] else "Check the details.",
        author=last_change["who"] if last_change else deploy["who"] if deploy else "",
        commit=(last_change["commit"] or ("", ""))[1]
        if last_change
        else deploy["commit"]
        if deploy
        else "",
        change=last_change["text"] if last_change else deploy["what"] if deploy else "",
        evidence=deploy["logs"][-1] if deploy and deploy["logs"] else "",
        link=(f"/deploys/{deploy['id']}", "View deploy")
        if deploy and deploy["failed"]
        else (link_path, "View details"),
        commands_intro=intro if command else "",
        commands=((command, description),) if command else (),
        subjects=tuple(alarm["subject"] for alarm in (root, *symptoms)),
    )


def _alarm_sentence(alarm: Json) -> str:
    """Format an alarm as a sentence. A leading subject name keeps its case."""
    return (
        f"{alarm['what']}."
        if alarm["what"].startswith(alarm["subject"])
        else capitalize_and_add_period(alarm["what"])
    )


def _find_related_deploy(state: Json, kind: str, subject: str) -> Json | None:
    """Return the deploy that is associated with an alarm, if there is one."""
    if kind == "deploy":
        return next(
            (add_deploy_display_fields(item) for item in state["deploys"] if item["id"] == subject),
            None,
        )
    if kind == "source":
        head = next((item["head"] for item in state["sources"] if item["name"] == subject), "")
        return next(
            (
                add_deploy_display_fields(item)
                for item in state["deploys"]
                if item["outcome"] == "rolled_back" and item["origin"]["commit"] == head
            ),
            None,
        )
    if get_alarm_traits(kind).concerns_revision:
        revision = next(
            (item["revision"] for item in state["services"] if item["name"] == subject), 0
        )
        return index_deploys_by_revision(state).get((subject, revision))
    return None


def alarm_icons_for_navigation_bar(cards: Iterable[AlarmCard]) -> dict[str, str]:
    """Return the status icon for each navigation entry that has an alarm."""
    icons: dict[str, str] = {}
    for card in cards:
        if card.rank < RANK_INTENTIONAL:
            icons.setdefault(card.link[0].split("/")[1].split("#")[0], card.icon)
    return icons
