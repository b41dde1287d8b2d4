"""Alarms, prepared for display: the most severe first, each cause with its symptoms."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from reconciler.api.types.alarms import AlarmRow
from reconciler.language.alarm_kinds import ALARM_PRIORITIES, AlarmKind, get_alarm_traits
from reconciler.ui.change_list import build_change_view
from reconciler.ui.cluster_snapshot import ClusterSnapshot, find_deploy
from reconciler.ui.deploy_views import DeployView, build_deploy_view, index_deploys_by_revision
from reconciler.ui.formatting import capitalize_and_add_period, format_time_span, seconds_between

RANK_OUTAGE, RANK_FAILURE, RANK_PREPRODUCTION, RANK_WARNING, RANK_INTENTIONAL = range(5)
"""The positions of the server's priorities in ALARM_PRIORITIES."""
MAX_SYMPTOMS = 3


class AlarmCard(msgspec.Struct, frozen=True, kw_only=True):
    """A root-cause alarm and its symptoms, prepared for display.

    `summary`: one short sentence. `effects`: the cause's details, and the symptoms.
    `environment`: set if only that environment is affected, and production is not.
    `author`: who made the last change, in `deploy`. `evidence`: a line of a container's log.
    `commands`: commands with their descriptions, introduced by `commands_intro`.
    `subjects`: the subjects of all alarms in the group. `icon`: `bad` (failed), `warn` (will fail)
    or `intentional`. `needs_decision`: nothing is wrong, but mill waits for a user.
    """

    id: str
    rank: int
    summary: str
    effects: str = ""
    environment: str = ""
    since: str = ""
    impact: str = ""
    author: str = ""
    commit: str = ""
    deploy: str = ""
    change: str = ""
    evidence: str = ""
    next_step: str = ""
    link: tuple[str, str] = ("", "")
    stopped_dependencies: tuple[str, ...] = ()
    commands_intro: str = ""
    commands: tuple[tuple[str, str], ...] = ()
    subjects: tuple[str, ...] = ()
    icon: str = "bad"
    needs_decision: bool = False
    rows: tuple[AlarmRow, ...] = ()
    """The cause, and then its symptoms."""
    is_hold: bool = False
    """The alarm is about a held source, which the home page shows above any deploy."""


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
    traits = get_alarm_traits(root.kind)
    deploy = _find_related_deploy(state, root)
    link = traits.page.format(root.subject.partition(":")[0]), "View details"
    if root.kind == AlarmKind.HOTFIX and any(task.name == root.subject for task in state.tasks):
        link = f"/tasks/{root.subject}", "View details"
    effects = " ".join(_as_sentence(alarm.what, alarm) for alarm in symptoms[:MAX_SYMPTOMS])
    if len(symptoms) > MAX_SYMPTOMS:
        effects += f" And {len(symptoms) - MAX_SYMPTOMS} more."
    intro = traits.command_intro
    command = root.line
    description = traits.command_description
    if intro == "Logs:" and not command.startswith("mill logs"):
        intro = "Suggested command:"
    author = commit = change = ""
    if deploy and (root.deploy or not traits.concerns_revision):
        author = deploy.author
        commit = deploy.commit
        change = deploy.summary
    if deploy and root.deploy:
        link = f"/deploys/{deploy.id}", "View deploy"
    elif root.last_change and root.since:
        last_change = build_change_view(root.last_change)
        before = format_time_span(seconds_between(root.last_change.at, root.since))
        author = last_change.author
        commit = last_change.commit
        change = f"{root.last_change.summary}, {before} before"
    evidence = ""
    if log := next((alarm.log for alarm in (root, *symptoms) if alarm.log), None):
        evidence = (
            f"{log.alloc}, {format_time_span(seconds_between(log.at, state.now))} ago: {log.line}"
        )
    if root.stopped_dependencies:
        intro = "Start it with:"
    rank = _get_rank(root)
    source = state.find_source(root.subject) if root.kind == AlarmKind.SOURCE else None
    return AlarmCard(
        id=root.id,
        rank=rank,
        summary=root.headline or _as_sentence(root.what, root),
        effects=f"{root.detail or ''} {effects}".strip(),
        environment=root.environment or "",
        since=root.since or "",
        icon="intentional" if traits.is_intentional else "bad" if rank <= RANK_FAILURE else "warn",
        needs_decision=root.kind == AlarmKind.APPROVAL,
        is_hold=bool(source and source.hold),
        rows=(root, *symptoms),
        impact=root.who,
        next_step=capitalize_and_add_period(root.hint) if root.hint else "Check the details.",
        author=author,
        commit=commit,
        deploy=deploy.id if deploy else root.last_change.deploy if root.last_change else "",
        change=change,
        evidence=evidence,
        link=link,
        stopped_dependencies=root.stopped_dependencies or (),
        commands_intro=intro if command else "",
        commands=((command, description),) if command else (),
        subjects=tuple(alarm.subject for alarm in (root, *symptoms)),
    )


def _get_rank(alarm: AlarmRow) -> int:
    """Return the position of the alarm's priority. A newer leader may know more priorities."""
    if alarm.priority and alarm.priority in ALARM_PRIORITIES:
        return ALARM_PRIORITIES.index(alarm.priority)
    return RANK_FAILURE


def _as_sentence(text: str, alarm: AlarmRow) -> str:
    """Format text as a sentence. The alarm's subject keeps its case at the start."""
    text = text.removesuffix(".")
    return f"{text}." if text.startswith(alarm.subject) else capitalize_and_add_period(text)


def _find_related_deploy(state: ClusterSnapshot, alarm: AlarmRow) -> DeployView | None:
    """Return the deploy that is associated with an alarm, if there is one."""
    if get_alarm_traits(alarm.kind).concerns_revision:
        service = state.find_service(alarm.subject)
        return index_deploys_by_revision(state).get(
            (alarm.subject, service.revision if service else 0)
        )
    ident = alarm.subject if alarm.kind == AlarmKind.DEPLOY else alarm.deploy
    deploy = find_deploy(state.deploys, ident) if ident else None
    return build_deploy_view(state, deploy) if deploy else None


def alarm_icons_for_navigation_bar(cards: Iterable[AlarmCard]) -> dict[str, str]:
    """Return the status icon for each navigation entry that has an alarm."""
    icons: dict[str, str] = {}
    for card in cards:
        if card.rank < RANK_INTENTIONAL or card.needs_decision:
            icons.setdefault(card.link[0].split("/")[1].split("#")[0], card.icon)
    return icons
