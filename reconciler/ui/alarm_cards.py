"""Alarms, prepared for display: the most severe first, each cause with its symptoms."""

from __future__ import annotations

import re
from collections.abc import Iterable

import msgspec

from reconciler.alarms.alarm import format_name_list
from reconciler.api.types.alarms import AlarmRow
from reconciler.language.alarm_kinds import AlarmKind, get_alarm_traits
from reconciler.ui.change_list import build_change_view
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.deploy_views import DeployView, build_deploy_view, index_deploys_by_revision
from reconciler.ui.environments import EnvironmentIndex
from reconciler.ui.formatting import (
    capitalize_and_add_period,
    choose_singular_or_plural,
    format_time_span,
    join_names,
    seconds_between,
)
from reconciler.util.terminal_styles import strip_styles

RANK_OUTAGE, RANK_FAILURE, RANK_PREPRODUCTION, RANK_WARNING, RANK_INTENTIONAL = range(5)
"""Display order: clients are affected; something failed; it failed in an environment such as
staging; it can wait; a user intended it.
"""
_RANK_BY_SEVERITY = {"now": RANK_OUTAGE, "failed": RANK_FAILURE, "soon": RANK_WARNING}
MAX_SYMPTOMS = 3
MAX_HEADLINE_CHARS = 90


class AlarmCard(msgspec.Struct, frozen=True, kw_only=True):
    """A root-cause alarm and its symptoms, prepared for display.

    `summary`: one short sentence. `effects`: the cause's details, and the symptoms.
    `environment`: set if only that environment is affected, and production is not.
    `author`: who made the last change. `evidence`: the container's last log line.
    `commands`: commands with their descriptions, introduced by `commands_intro`.
    `subjects`: the subjects of all alarms in the group. `icon`: `bad` (failed), `warn` (will fail)
    or `intentional`. `needs_decision`: nothing is wrong, but mill waits for a user.
    """

    rank: int
    summary: str
    effects: str = ""
    environment: str = ""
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
    needs_decision: bool = False


def build_alarm_cards(state: ClusterSnapshot) -> list[AlarmCard]:
    """Group the active alarms by root cause, and return one display card for each group, the most
    severe first.
    """
    groups: list[list[AlarmRow]] = []
    for item in state.alarms:  # The API lists each cause directly before its symptoms.
        if item.cause and groups:
            groups[-1].append(item)
        else:
            groups.append([item])
    environments = EnvironmentIndex(state)
    cards = [_build_alarm_card(state, environments, root, symptoms) for root, *symptoms in groups]
    return sorted(cards, key=lambda item: item.rank)


def _build_alarm_card(
    state: ClusterSnapshot, environments: EnvironmentIndex, root: AlarmRow, symptoms: list[AlarmRow]
) -> AlarmCard:
    traits, deploy = get_alarm_traits(root.kind), _find_related_deploy(state, root)
    link = traits.page.format(root.subject), "View details"
    summary, detail = _split_headline(root)
    effects = " ".join(_as_sentence(alarm.what, alarm) for alarm in symptoms[:MAX_SYMPTOMS])
    if len(symptoms) > MAX_SYMPTOMS:
        effects += f" And {len(symptoms) - MAX_SYMPTOMS} more."
    intro, command, description = traits.command_intro, root.line, traits.command_description
    author, commit, change = (
        (deploy.author, deploy.commit, deploy.summary) if deploy else ("", "", "")
    )
    if deploy and deploy.has_failed:
        summary = f"The deploy of {deploy.culprit or join_names(deploy.names)} failed."
        detail = capitalize_and_add_period(deploy.record.reason)
        link = f"/deploys/{deploy.id}", "View deploy"
        if root.kind == AlarmKind.SOURCE:
            intro, description = "If the failure was transient:", "Retry the same commit"
            command = f"mill git sync {root.subject} --retry"
    elif deploy and deploy.is_reverted and root.kind == AlarmKind.DEPLOY:
        summary = f"The deploy of {deploy.culprit or join_names(deploy.names)} was rolled back."
        detail = f"After the traffic switch, {deploy.record.reason.removesuffix('.')}."
        link = f"/deploys/{deploy.id}", "View deploy"
    elif root.last_change and root.since:
        last_change = build_change_view(root.last_change)
        before = format_time_span(seconds_between(root.last_change.at, root.since))
        author, commit = last_change.author, last_change.commit
        change = f"{root.last_change.summary}, {before} before"
    down = [
        alarm.subject
        for alarm in (root, *symptoms)
        if (alarm.kind, alarm.severity) == (AlarmKind.SERVICE, "now")
    ]
    down_in_production = [
        name for name in down if not environments.is_preproduction(environments.of_workload(name))
    ]
    if down_in_production and (root.kind != AlarmKind.SERVICE or len(down) > 1):
        verb = choose_singular_or_plural(down_in_production, "is", "are")
        summary = f"{format_name_list(down_in_production)} {verb} down."
        detail = _as_sentence(root.what, root)
    environment = _find_environment(environments, root, deploy)
    rank = _RANK_BY_SEVERITY.get(root.severity, RANK_FAILURE)
    if traits.is_intentional:
        rank = RANK_INTENTIONAL
    elif environment:
        rank = max(rank, RANK_PREPRODUCTION)
    elif traits.is_node_failure and down and not down_in_production:
        rank = RANK_FAILURE  # The alarm took its severity from those services.
    return AlarmCard(
        rank=rank,
        summary=summary,
        effects=f"{detail} {effects}".strip(),
        environment=environment,
        since=root.since or "",
        icon="intentional" if traits.is_intentional else "bad" if rank <= RANK_FAILURE else "warn",
        needs_decision=root.kind == AlarmKind.APPROVAL,
        impact=root.who,
        next_step=capitalize_and_add_period(root.hint) if root.hint else "Check the details.",
        author=author,
        commit=commit,
        change=change,
        evidence=strip_styles(deploy.record.logs[-1]) if deploy and deploy.record.logs else "",
        link=link,
        commands_intro=intro if command else "",
        commands=((command, description),) if command else (),
        subjects=tuple(alarm.subject for alarm in (root, *symptoms)),
    )


def _split_headline(alarm: AlarmRow) -> tuple[str, str]:
    """Split an alarm's text into its first clause and the rest, each as a sentence."""
    prefix = f"{alarm.subject}: " if alarm.what.startswith(f"{alarm.subject}: ") else ""
    clause, *rest = re.split(r"[:;] ", alarm.what.removeprefix(prefix), maxsplit=1)
    if len(prefix + clause) > MAX_HEADLINE_CHARS:
        return f"{alarm.subject} needs attention.", _as_sentence(alarm.what, alarm)
    return _as_sentence(prefix + clause, alarm), _as_sentence(rest[0], alarm) if rest else ""


def _as_sentence(text: str, alarm: AlarmRow) -> str:
    """Format text as a sentence. The alarm's subject keeps its case at the start."""
    text = text.removesuffix(".")
    return f"{text}." if text.startswith(alarm.subject) else capitalize_and_add_period(text)


def _find_environment(
    environments: EnvironmentIndex, alarm: AlarmRow, deploy: DeployView | None
) -> str:
    """Return the environment that an alarm is limited to, or "" if it may affect production."""
    if alarm.kind == AlarmKind.SOURCE:
        name = environments.of_source(alarm.subject)
    elif alarm.kind == AlarmKind.DEPLOY and deploy:
        name = environments.of_deploy(deploy.record)
    elif get_alarm_traits(alarm.kind).has_workload_subject:
        name = environments.of_workload(alarm.subject)
    else:
        return ""
    return name if environments.is_preproduction(name) else ""


def _find_related_deploy(state: ClusterSnapshot, alarm: AlarmRow) -> DeployView | None:
    """Return the deploy that is associated with an alarm, if there is one."""
    if alarm.kind == AlarmKind.DEPLOY:
        deploys = [deploy for deploy in state.deploys if deploy.id == alarm.subject]
    elif alarm.kind == AlarmKind.SOURCE and (source := state.find_source(alarm.subject)):
        deploys = [
            deploy
            for deploy in state.deploys
            if deploy.outcome == "rolled_back" and deploy.origin.commit == source.head
        ]
    elif get_alarm_traits(alarm.kind).concerns_revision:
        service = state.find_service(alarm.subject)
        return index_deploys_by_revision(state).get(
            (alarm.subject, service.revision if service else 0)
        )
    else:
        return None
    return build_deploy_view(state, deploys[0]) if deploys else None


def alarm_icons_for_navigation_bar(cards: Iterable[AlarmCard]) -> dict[str, str]:
    """Return the status icon for each navigation entry that has an alarm."""
    icons: dict[str, str] = {}
    for card in cards:
        if card.rank < RANK_INTENTIONAL or card.needs_decision:
            icons.setdefault(card.link[0].split("/")[1].split("#")[0], card.icon)
    return icons
