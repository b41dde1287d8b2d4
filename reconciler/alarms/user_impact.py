"""Decide what an alarm means for users: its headline, its environment and its priority. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from reconciler.alarms.alarm import Alarm, format_name_list, group_by_root_cause
from reconciler.fsm.environment_names import PRODUCTION_NAMES
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, persistent_volumes
from reconciler.language.alarm_kinds import ALARM_PRIORITIES, AlarmKind, AlarmPriority
from reconciler.language.spec import Workload
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.util.sentences import capitalize_unless_name

MAX_HEADLINE_CHARS = 90
_PRIORITY_BY_SEVERITY: dict[str, AlarmPriority] = {
    "now": "outage",
    "failed": "failure",
    "soon": "warning",
}


class UserImpact(NamedTuple):
    """The effect of a root cause and its symptoms.

    `headline` is one short sentence, and `detail` the rest of the cause's text. `environment` is
    set only if production is not affected. `deploy` is the failed deploy that it is about, or "".
    """

    headline: str
    detail: str
    priority: AlarmPriority
    environment: str
    deploy: str


def rank_alarm_groups(
    state: State, alarms: Iterable[Alarm]
) -> list[tuple[UserImpact, list[Alarm]]]:
    """Group alarms by root cause, and return each group with its impact, the worst first."""
    groups = group_by_root_cause(alarms)
    if not groups:
        return []
    environments = _Environments(state)
    return sorted(
        ((_assess_group(state, environments, group), group) for group in groups),
        key=lambda pair: ALARM_PRIORITIES.index(pair[0].priority),
    )


def _assess_group(state: State, environments: _Environments, group: Sequence[Alarm]) -> UserImpact:
    root = group[0]
    deploy = find_failed_deploy(state, group[0])
    headline, detail = _describe_deploy(deploy) if deploy else _describe_alarm(root)
    noticed = [alarm for alarm in group if alarm.severity == "now" and _concerns_requests(alarm)]
    in_production = [alarm for alarm in noticed if not environments.of_alarm(alarm, None)]
    if in_production and in_production != [root]:
        services = [alarm for alarm in in_production if alarm.kind == AlarmKind.SERVICE]
        down = [alarm.subject for alarm in services if not alarm.is_serving]
        verb = "is" if len(down) == 1 else "are"
        if down:
            headline = f"{format_name_list(down)} {verb} down"
        else:
            headline = _describe_alarm((services or in_production)[0])[0]
        detail = root.summary
    environment = "" if in_production else environments.of_alarm(root, deploy)
    priority = _PRIORITY_BY_SEVERITY[root.severity]
    if root.kind.traits.is_intentional:
        priority = "notice"
    elif environment and priority != "warning":
        priority = "preproduction"
    elif noticed and not in_production:
        priority = "failure"  # The cause took its severity from a service outside production.
    return UserImpact(
        _format_sentence(headline, [alarm.subject for alarm in group]),
        _format_sentence(detail, [root.subject, *environments.workloads]) if detail else "",
        priority,
        environment,
        deploy.id if deploy else "",
    )


def _concerns_requests(alarm: Alarm) -> bool:
    return alarm.kind in (AlarmKind.SERVICE, AlarmKind.ERRORS)


def _describe_alarm(alarm: Alarm) -> tuple[str, str]:
    """Return the rule's headline or else the first clause of the text, and the rest of the text."""
    if alarm.headline:
        repeats_headline = alarm.kind == AlarmKind.ERRORS
        return alarm.headline, alarm.summary.partition(": ")[
            2
        ] if repeats_headline else alarm.summary
    prefix = f"{alarm.subject}: " if alarm.summary.startswith(f"{alarm.subject}: ") else ""
    # A user's reason stands in brackets, and may have punctuation of its own.
    clause, *rest = re.split(r"[:;] (?![^(]*\))", alarm.summary.removeprefix(prefix), maxsplit=1)
    if len(prefix + clause) > MAX_HEADLINE_CHARS:
        return f"{alarm.subject} needs attention", alarm.summary
    return prefix + clause, "".join(rest)


def _describe_deploy(deploy: Deploy) -> tuple[str, str]:
    failure = deploy.failure
    names = [failure.service] if failure and failure.service else _list_changed_names(deploy)
    subject = f"the deploy of {format_name_list(names)}" if names else f"deploy {deploy.id}"
    reason = failure.reason if failure else ""
    if deploy.outcome == "deployed":
        return f"{subject} was rolled back", f"after the traffic switch, {reason}" if reason else ""
    return f"{subject} failed", reason


def _list_changed_names(deploy: Deploy) -> list[str]:
    return [
        *(change.service for change in deploy.changes if change.action != "unchanged"),
        *(change.task for change in deploy.tasks if change.action != "unchanged"),
    ]


def find_failed_deploy(state: State, alarm: Alarm) -> Deploy | None:
    """Return the deploy whose failure or automatic rollback raised the alarm."""
    if alarm.kind == AlarmKind.DEPLOY:
        deploy = state.deploys.get(alarm.subject)
        return deploy if deploy and deploy.is_finished and deploy.failure else None
    source = state.sources.get(alarm.subject) if alarm.kind == AlarmKind.SOURCE else None
    if source is None or source.status != "failing" or source.hold is not None:
        return None
    newest = find_last_git_deploy(state, source.name, source.head)
    has_failed = newest and newest.outcome in ("rolled_back", "rollback_failed")
    return newest if newest and (has_failed or newest.is_reverted) else None


def _format_sentence(text: str, names: list[str]) -> str:
    """Format text as a sentence. A name at its start keeps its case."""
    return capitalize_unless_name(text.removesuffix("."), names) + "."


class _Environments:
    """Finds the environment that an alarm is limited to. "" stands for production."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._services = [spec for name in state.services if (spec := state.live_spec(name))]
        specs: list[Workload] = [
            *self._services,
            *filter(None, (state.task_specs.get(task.spec_hash) for task in state.tasks.values())),
        ]
        self.workloads = {
            spec.name: spec.environment.name if spec.environment else "" for spec in specs
        }

    def of_alarm(self, alarm: Alarm, deploy: Deploy | None) -> str:
        """Return "" also in doubt, and if the cluster has no production beside the environment."""
        names = set(self._list_environments(alarm, deploy))
        if len(names) != 1 or PRODUCTION_NAMES.isdisjoint(self.workloads.values()):
            return ""
        return "" if names <= PRODUCTION_NAMES else names.pop()

    def _list_environments(self, alarm: Alarm, deploy: Deploy | None) -> list[str]:
        state = self._state
        subject = alarm.subject
        if alarm.kind == AlarmKind.DEPLOY:
            deploy = deploy or state.deploys.get(subject)
        source = subject if alarm.kind == AlarmKind.SOURCE else deploy and deploy.origin.source
        if source and source in state.sources:
            return [state.sources[source].environment]
        if deploy:
            names = _list_changed_names(deploy)
        elif alarm.kind in (AlarmKind.VOLUME, AlarmKind.BACKUP):
            subject = subject.removesuffix(":verify")
            names = [
                spec.name
                for spec in self._services
                if any(volume.name == subject for volume in persistent_volumes(spec))
            ]
        elif alarm.kind == AlarmKind.CERTIFICATE:
            names = [
                spec.name
                for spec in self._services
                if any(subject in (route.host, route.tls_secret) for route in spec.routes)
            ]
        else:
            names = [subject] if alarm.kind.traits.has_workload_subject else []
        return [self.workloads.get(name, "") for name in names]
