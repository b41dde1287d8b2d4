"""Alarms, prepared for display: the most severe first, each cause with its symptoms."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from reconciler.api.types.alarms import AlarmRow
from reconciler.language.alarm_kinds import AlarmKind, get_alarm_traits
from reconciler.ui.change_list import build_change_view
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.deploy_views import DeployView, build_deploy_view, index_deploys_by_revision
from reconciler.ui.formatting import (
    capitalize_and_add_period,
    format_time_span,
    join_names,
    seconds_between,
)

RANK_OUTAGE, RANK_FAILURE, RANK_WARNING, RANK_INTENTIONAL = range(4)
"""Display order: clients are affected; something failed; it can wait; a user intended it."""
_RANK_BY_SEVERITY = {"now": RANK_OUTAGE, "failed": RANK_FAILURE, "soon": RANK_WARNING}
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
    cards = [_build_alarm_card(state, root, symptoms) for root, *symptoms in groups]
    return sorted(cards, key=lambda item: item.rank)


def _build_alarm_card(
    state: ClusterSnapshot, root: AlarmRow, symptoms: list[AlarmRow]
) -> AlarmCard:
    traits, deploy = get_alarm_traits(root.kind), _find_related_deploy(state, root)
    summary, link = _alarm_sentence(root), (traits.page.format(root.subject), "View details")
    effects = " ".join(_alarm_sentence(alarm) for alarm in symptoms[:MAX_SYMPTOMS])
    if len(symptoms) > MAX_SYMPTOMS:
        effects += f" And {len(symptoms) - MAX_SYMPTOMS} more."
    intro, command, description = traits.command_intro, root.line, traits.command_description
    author, commit, change = (
        (deploy.author, deploy.commit, deploy.summary) if deploy else ("", "", "")
    )
    if deploy and deploy.has_failed:
        summary = f"The deploy of {deploy.culprit or join_names(deploy.names)} failed."
        effects = f"{capitalize_and_add_period(deploy.record.reason)} {effects}"
        link = f"/deploys/{deploy.id}", "View deploy"
        if root.kind == AlarmKind.SOURCE:
            intro, description = "If the failure was transient:", "Retry the same commit"
            command = f"mill git sync {root.subject} --retry"
    elif root.last_change and root.since:
        last_change = build_change_view(root.last_change)
        before = format_time_span(seconds_between(root.last_change.at, root.since))
        author, commit = last_change.author, last_change.commit
        change = f"{root.last_change.summary}, {before} before"
    if traits.is_intentional:
        rank, icon = RANK_INTENTIONAL, "intentional"
    else:
        rank = _RANK_BY_SEVERITY.get(root.severity, RANK_FAILURE)
        icon = "warn" if rank == RANK_WARNING else "bad"
    return AlarmCard(
        rank=rank,
        summary=summary,
        effects=effects.strip(),
        since=root.since or "",
        icon=icon,
        impact=root.who,
        next_step=capitalize_and_add_period(root.hint) if root.hint else "Check the details.",
        author=author,
        commit=commit,
        change=change,
        evidence=deploy.record.logs[-1] if deploy and deploy.record.logs else "",
        link=link,
        commands_intro=intro if command else "",
        commands=((command, description),) if command else (),
        subjects=tuple(alarm.subject for alarm in (root, *symptoms)),
    )


def _alarm_sentence(alarm: AlarmRow) -> str:
    """Format an alarm as a sentence. A leading subject name keeps its case."""
    return (
        f"{alarm.what}."
        if alarm.what.startswith(alarm.subject)
        else capitalize_and_add_period(alarm.what)
    )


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
        if card.rank < RANK_INTENTIONAL:
            icons.setdefault(card.link[0].split("/")[1].split("#")[0], card.icon)
    return icons
