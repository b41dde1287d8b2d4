"""Present release gates on the sources page: the waiting commit, its plan and its approval."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from reconciler.api.deploy_progress_text import is_routine_notice
from reconciler.api.plan_display import keeps_running_version, list_visible_changes
from reconciler.api.types.plans import DeployPlanResponse
from reconciler.api.types.release_gates import GatedCommitRow
from reconciler.api.types.sources import SourceRow
from reconciler.plan.obstacle_json import ObstacleRow
from reconciler.plan.plan_json import ServicePlan, TaskPlan
from reconciler.plan.releases.obstacles import GATE_KINDS
from reconciler.plan.releases.release_advice import RELEASED_KINDS
from reconciler.ui.action_buttons import ActionButton
from reconciler.ui.formatting import capitalize_and_add_period, join_names
from reconciler.ui.waiting_commit_plans import PlanResult, get_next_commit

MAX_PLAN_ROWS = 60
_DIGEST_RE = re.compile(r"(@sha256:[0-9a-f]{12})[0-9a-f]{52}")
_BUILT_IMAGE_RE = re.compile(r"images\.mill/mill\.built:\w+@sha256:([0-9a-f]{12})[0-9a-f]*…?")


class PlanRow(msgspec.Struct, frozen=True):
    """A changed field of a plan, or a change that has no fields."""

    name: str
    action: str
    field: str = ""
    old: str = ""
    new: str = ""


class WaitingCommit(msgspec.Struct, frozen=True, kw_only=True):
    """The commit that waits at a source's gates. `result` is None until its plan is ready."""

    row: GatedCommitRow
    result: PlanResult | None
    plan_rows: list[PlanRow]
    omitted_rows: int
    obstacles: list[ObstacleRow]
    warnings: list[str]
    notes: list[str]
    buttons: list[ActionButton]

    @property
    def is_refused(self) -> bool:
        """True if neither open gates nor a release would deploy the commit."""
        return any(item.kind not in (*GATE_KINDS, *RELEASED_KINDS) for item in self.obstacles)


def summarize_gates(source: SourceRow) -> list[str]:
    """Return a phrase for each gate of a source, such as `an approval`."""
    gates = source.gates
    if not gates:
        return []
    phrases = (
        gates.checks and f"passing checks ({', '.join(gates.checks)})",
        gates.after and f"a successful run on {gates.after}",
        gates.after_requests and f"{gates.after_requests} successful requests there",
        gates.window and f"the window {gates.window} ({gates.timezone or 'UTC'})",
        gates.approval
        and "an approval" + (f" by {' or '.join(gates.approvers)}" if gates.approvers else ""),
    )
    return [phrase for phrase in phrases if isinstance(phrase, str) and phrase]


def build_waiting_commit(source: SourceRow, result: PlanResult | None) -> WaitingCommit | None:
    """Return the commit that waits at a source's gates for display, or None if none waits."""
    if not source.gated:
        return None
    plan = result.plan if result else None
    rows = _list_plan_rows(plan) if plan else []
    obstacles = _list_obstacles(source, plan)
    texts = _omit_obstacles(plan.warnings if plan else (), obstacles)
    notices = plan.review.notices if plan and plan.review else ()
    return WaitingCommit(
        obstacles=obstacles,
        warnings=[text for text in texts if not is_routine_notice(text)],
        notes=[*filter(is_routine_notice, texts), *notices],
        row=source.gated,
        result=result,
        plan_rows=rows[:MAX_PLAN_ROWS],
        omitted_rows=max(len(rows) - MAX_PLAN_ROWS, 0),
        buttons=_approval_actions(source, source.gated, result),
    )


def _list_obstacles(source: SourceRow, plan: DeployPlanResponse | None) -> list[ObstacleRow]:
    """Return a source's obstacles, after those that only the plan of its waiting commit shows."""
    recorded = source.obstacles or ()
    kinds = {*GATE_KINDS, *(item.kind for item in recorded)}
    planned = plan.obstacles if plan else None
    return [*(item for item in planned or () if item.kind not in kinds), *recorded]


def _omit_obstacles(warnings: Iterable[str], obstacles: Sequence[ObstacleRow]) -> list[str]:
    return [text for text in warnings if not any(item.text in text for item in obstacles)]


def _list_plan_rows(plan: DeployPlanResponse) -> list[PlanRow]:
    rows = [
        *(row for service in plan.services for row in _list_workload_rows(service)),
        *(row for task in plan.tasks for row in _list_workload_rows(task)),
        *(PlanRow(f"alarm {alarm.name}", alarm.action) for alarm in plan.alarms or ()),
        *(
            PlanRow(f"log export {export.name}", export.action, *change)
            for export in plan.log_exports or ()
            for change in [(c.field, c.old, c.new) for c in export.changes] or [("", "", "")]
        ),
        *(
            PlanRow(
                f"secret {secret.name}",
                "may have changed" if secret.unconfirmed else secret.action,
                "restarts" if secret.restarts else "",
                new=join_names(secret.restarts) if secret.restarts else "",
            )
            for secret in plan.secrets or ()
        ),
    ]
    return [row for row in rows if row.action != "unchanged"]


def _list_workload_rows(plan: ServicePlan | TaskPlan) -> list[PlanRow]:
    """Return a row for each changed field. A new service or task also shows its image."""
    if keeps_running_version(plan):
        return []
    changes = [(change.field, change.old, change.new) for change in list_visible_changes(plan)]
    if plan.action == "create" and plan.image:
        changes.insert(0, ("image", "", plan.image))
    return [
        PlanRow(plan.name, plan.action, field, _shorten_digests(old), _shorten_digests(new))
        for field, old, new in changes
    ] or [PlanRow(plan.name, plan.action)]


def _shorten_digests(text: str) -> str:
    return _DIGEST_RE.sub(r"\1…", _BUILT_IMAGE_RE.sub(r"built, \1", text))


def list_confirmed_changes(plan: DeployPlanResponse) -> tuple[tuple[str, str, str], ...]:
    """Return a plan's rows for a confirmation."""
    return tuple(
        (f"{row.name}: {row.field}", row.old or "(none)", row.new or "(none)")
        if row.field
        else (row.name, "", row.action)
        for row in _list_plan_rows(plan)[:MAX_PLAN_ROWS]
    )


def describe_planned_commit(source: SourceRow, plan: DeployPlanResponse) -> list[str]:
    """Name a plan's commit by its subject, and say what its list of changes does not show."""
    commit = plan.commit or get_next_commit(source)
    subject = plan.subject or (source.gated.subject if source.gated else "")
    sentences = [f"The commit is {commit[:7]} “{subject}”."]
    count = len(_list_plan_rows(plan))
    if not count:
        sentences.append("It changes no service or task.")
    if count > MAX_PLAN_ROWS:
        command = f"mill plan --source {source.name} --commit {commit[:7]}"
        sentences.append(f"{count - MAX_PLAN_ROWS} more changes are not shown; see: {command}")
    notices = plan.review.notices if plan.review else ()
    return [*sentences, *map(capitalize_and_add_period, notices)]


def add_plan_to_button(
    button: ActionButton, source: SourceRow, result: PlanResult | None
) -> ActionButton:
    """Add the subject and the changes of the commit that ends a button's path, or say where they
    are.
    """
    plan = result.plan if result else None
    if plan is None or not button.path.endswith(f"/{plan.commit}"):
        command = f"mill plan --source {source.name} --commit {button.path.rpartition('/')[2][:7]}"
        return replace(button, steps=(*button.steps, f"Its plan is not shown here; see: {command}"))
    steps = (*button.steps, *describe_planned_commit(source, plan))
    return replace(button, steps=steps, changes=list_confirmed_changes(plan))


def identify_review(
    source: SourceRow, result: PlanResult | None, buttons: list[ActionButton]
) -> str:
    """Identify a commit's plan with its buttons, which no live update may swap.

    Return "" if the page shows neither, or the plan is not ready.
    """
    if (source.gated and not result) or not (buttons or source.gated):
        return ""
    plan = result.plan if result else None
    forms = [(button.path, button.expected) for button in buttons]
    shown = (get_next_commit(source), plan and _list_shown_facts(plan), forms)
    return hashlib.sha256(repr(shown).encode()).hexdigest()[:16]


def _list_shown_facts(plan: DeployPlanResponse) -> dict[str, str]:
    """Return the parameters with which the API refuses a form whose plan is outdated."""
    return {"release": plan.release or "", "consequences": plan.consequences or ""}


def build_release_buttons(source: SourceRow, result: PlanResult | None) -> list[ActionButton]:
    """Return the button that approves, ends a hold and retries, if nothing else is in the way."""
    plan = result.plan if result else None
    if not source.next_release or plan is None:
        return []
    steps = plan.next_release  # a plan also knows the obstacles behind the gates
    if not steps or not steps.is_needed:
        return []
    shown = {
        **_list_shown_facts(plan),
        "approve": int(steps.approve),
        "hold": steps.hold,
        "retry": steps.retry,
    }
    warnings = [item.text for item in plan.obstacles or () if item.deploy]
    warnings += plan.hotfix_warnings or ()
    label = f"Release {steps.commit[:7]}"
    return [
        ActionButton(
            name=f"{label} again" if steps.is_rolled_back else label,
            path=f"/sources/{source.name}/release/{steps.commit}",
            expected=urlencode(shown),
            command=f"mill git release {source.name} --commit {steps.commit[:7]}",
            submit_label=f"{label} to {source.name}",
            is_primary=not steps.is_rolled_back,
            changes=list_confirmed_changes(plan),
            steps=(
                *describe_planned_commit(source, plan),
                *steps.notes,
                *(f"Warning: {text}." for text in warnings),
                "The deploy then starts.",
            ),
        )
    ]


def _approval_actions(
    row: SourceRow, waiting: GatedCommitRow, result: PlanResult | None
) -> list[ActionButton]:
    """Return the button that approves a commit which cannot be released yet, or withdraws its
    approval. It names the full commit id, so a later commit is not affected.
    """
    plan = result.plan if result else None
    closed = [gate.gate for gate in waiting.gates if not gate.open]
    source = row.name
    commit = waiting.commit
    if waiting.approved_by:
        return [
            ActionButton(
                name="Withdraw approval",
                path=f"/sources/{source}/withdraw/{commit}",
                expected=None,
                command=f"mill git approve {source} --off --commit {commit[:7]}",
                submit_label=f"Withdraw the approval of {commit[:7]}",
                steps=(f"{commit[:7]} is not deployed until it is approved again.",),
            )
        ]
    if "approval" not in closed or result is None or build_release_buttons(row, result):
        return []
    obstacles = (plan.obstacles if plan else None) or row.obstacles or ()
    unplanned = f"{commit[:7]} “{waiting.subject}” cannot be planned, so its changes are unknown."
    others = [f"The commit still waits: {o.text}." for o in obstacles if o.kind != "approval"]
    warnings = _omit_obstacles((plan.hotfix_warnings or ()) if plan else (), obstacles)
    others += map(capitalize_and_add_period, warnings)
    is_refused = any(item.kind not in GATE_KINDS for item in obstacles)
    return [
        ActionButton(
            name=f"Approve {commit[:7]}",
            path=f"/sources/{source}/approve/{commit}",
            command=f"mill git approve {source} --commit {commit[:7]}",
            submit_label=f"Approve {commit[:7]} for {source}",
            is_primary=not (is_refused or row.hold or row.status == "suspended"),
            expected=" ".join(_list_shown_facts(plan).values()) if plan else "",
            changes=list_confirmed_changes(plan) if plan else (),
            steps=(
                *(describe_planned_commit(row, plan) if plan else (unplanned,)),
                *others,
                "Once nothing else holds it back, it is deployed without another confirmation.",
                "The approval covers only this commit, and is recorded with your name.",
            ),
        )
    ]
