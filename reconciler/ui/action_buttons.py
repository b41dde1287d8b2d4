"""The actions that pages offer: their effects, the capacity they need, and the
equivalent command.
"""

from __future__ import annotations

from collections.abc import Iterable
from urllib.parse import unquote

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from reconciler.api.status_display import is_run_active
from reconciler.api.types.hotfixes import HotfixRow
from reconciler.api.types.pipelines import StageRow
from reconciler.api.types.plans import DeployPlanResponse, ServiceRollbackPlanResponse
from reconciler.api.types.rows import (
    NodeForecastRow,
    NodeRow,
    RevisionRow,
    ServiceResponse,
    TaskRow,
    TaskRunRow,
)
from reconciler.api.types.sources import SourceRow
from reconciler.api.types.volumes import VolumeBackupRow, VolumeCopyRow, VolumeResponse
from reconciler.language.build_block import BUILT_IMAGE_REPOSITORY
from reconciler.plan.plan_json import ServicePlan, TaskPlan
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.deploy_views import DeployView
from reconciler.ui.form_actions import FormCall, build_form_call
from reconciler.ui.form_targets import describe_lost_volume_target, describe_resume_target
from reconciler.ui.formatting import (
    choose_singular_or_plural,
    format_count,
    format_time_or_date,
    format_time_span,
    image_tag,
    join_names,
    seconds_between,
)
from reconciler.util.sizes import format_approximate_size

START_FIRST_EXPLANATION = (
    "New containers start alongside the old ones. Traffic switches once all are healthy; if "
    "any fails, the deploy is rolled back."
)
EXPLANATION_BY_STRATEGY = {
    "recreate": "The old containers stop first, so the service is down until the new ones are "
    "healthy.",
    "rolling": "The containers are replaced a few at a time. If any fails, the deploy is rolled "
    "back.",
}


class ActionButton(msgspec.Struct, frozen=True, kw_only=True):
    """A button on a page, with its confirmation form.

    `steps`: the effects, in order. `changes`: (field, current value, new value). `command`: the
    equivalent CLI command. `number`: the initial value of a number input. `confirmation_text`: the
    text that the user must type to confirm a destructive action.
    """

    name: str
    steps: tuple[str, ...]
    command: str
    submit_label: str
    path: str
    expected: str | None
    """The target that the form shows, such as a backup, so that a stale form cannot act on another.
    It is None only if `path` has all that the form names."""
    changes: tuple[tuple[str, str, str], ...] = ()
    number: int | None = None
    duration: str = ""
    """The initial value of an input for a duration."""
    confirmation_text: str = ""
    asks_reason: bool = False
    is_primary: bool = False
    """It is the page's next step."""
    can_rehearse: bool = False
    holdable_source: str = ""
    """The source that the form offers to hold."""
    can_keep_secrets: bool = False
    can_restore_access: bool = False

    @property
    def call(self) -> FormCall:
        """Return the API call that the form makes with its initial values."""
        fields = {
            "typed": self.confirmation_text,
            "hold": "1" if self.holdable_source else "0",
            "replicas": str(self.number or 0),
            "duration": self.duration,
            **({} if self.expected is None else {"expected": self.expected}),
        }
        call = build_form_call(unquote(self.path), fields)
        assert call is not None, f"the form {self.path} lacks a field that its call needs"
        return call


def build_service_action_buttons(
    state: ClusterSnapshot,
    service: ServiceResponse,
    rollback_plan: ServiceRollbackPlanResponse | None,
) -> list[ActionButton]:
    """Return the rollback, restart and scale actions that apply to a service."""
    name = service.name
    base_path = f"/services/{service.name}"
    count = service.replicas.desired
    strategy_text = EXPLANATION_BY_STRATEGY.get(service.strategy or "", START_FIRST_EXPLANATION)
    actions = [
        ActionButton(
            name="Restart",
            path=f"{base_path}/restart",
            expected=None,
            command=f"mill restart {name}",
            submit_label=f"Restart {name}",
            can_rehearse=True,
            steps=(
                f"Runs the current revision in {format_count(count, 'new container')}.",
                strategy_text,
            ),
        )
    ]
    if service.is_stopped:  # There is nothing to restart.
        actions.clear()
    if service.revision:
        actions.append(
            ActionButton(
                name="Scale",
                path=f"{base_path}/scale",
                expected=None,
                command=f"mill scale {name}=",
                submit_label="Scale",
                number=count or 1,
                asks_reason=True,
                is_primary=service.is_stopped,
                can_rehearse=True,
                steps=(
                    *_describe_replica_size(service),
                    "Scaling up keeps the running replicas. Scaling down stops the newest.",
                    "The next release of the service returns to the number in its manifest.",
                    "A stop in production without a reason sends a reminder after an hour.",
                ),
            )
        )
    previous = next((row for row in service.revisions if row.number == service.rollback_to), None)
    if previous is None:
        return actions
    rollback = _rollback_action(service, previous, strategy_text, offers_hold=True)
    if not state.may_make(rollback.call):  # A hold needs access to the whole source.
        rollback = _rollback_action(service, previous, strategy_text, offers_hold=False)
    return [_add_rollback_plan(rollback, name, rollback_plan), *actions]


def _describe_replica_size(service: ServiceResponse) -> list[str]:
    size = f"{service.name} has no replica now."
    if service.allocations:
        alloc = service.allocations[0]
        cores = "" if alloc.cpu_is_default else f"{alloc.cpu:g} cores and "
        size = f"Each replica reserves {cores}{format_approximate_size(alloc.memory)}."
    if service.extra_replicas is UNSET:
        return [size]
    return [f"{size} The scheduler can place {service.extra_replicas or 'no'} more."]


def _add_rollback_plan(
    button: ActionButton, service: str, plan: ServiceRollbackPlanResponse | None
) -> ActionButton:
    if plan is None:
        step = f"Its settings and mounts go back too; see mill rollback {service} --dry-run."
        return replace(button, steps=(*button.steps, step), can_restore_access=True)
    # The form has its own sentence about the hold, which depends on a checkbox.
    warnings = (f"Warning: {text}." for text in plan.warnings if "use --hold" not in text)
    changes = (*button.changes, *list_changed_settings(plan))
    return replace(
        button,
        changes=changes,
        steps=(*button.steps, *warnings),
        can_restore_access=bool(plan.keeps_access),
    )


def list_changed_settings(plan: DeployPlanResponse) -> list[tuple[str, str, str]]:
    """Return a form's rows for the settings that a rollback changes."""
    workloads: list[ServicePlan | TaskPlan] = [*plan.services, *plan.tasks]
    return [
        (f"{workload.name}: {change.field}", change.old or "(none)", change.new or "(none)")
        for workload in workloads
        if workload.action == "update"
        for change in workload.changes
        if change.field.partition(".")[0] not in ("image", "commit", "secret")  # named elsewhere
    ]


def _rollback_action(
    service: ServiceResponse, previous: RevisionRow, strategy_text: str, *, offers_hold: bool
) -> ActionButton:
    name = service.name
    source = "" if service.owner == "manual" else service.owner
    live = next((item for item in service.revisions if item.number == service.revision), service)
    drift_warning = (
        f"The service then drifts from {source}. Without a hold, the next commit that changes it "
        "replaces the rollback."
    )
    commit = (
        (("commit", _format_commit(live), _format_commit(previous)),) if previous.commit else ()
    )
    old_tag = image_tag(service.image)
    new_tag = image_tag(previous.image)
    image = (("image", old_tag, new_tag),) if old_tag != new_tag else ()
    has_tag = image and not previous.image.startswith(BUILT_IMAGE_REPOSITORY)
    target = (previous.commit or "")[:7] or (new_tag if has_tag else f"revision {previous.number}")
    # With --to, the command would also bring back that revision's number of replicas.
    to = f" --to {previous.number}" if previous.replicas == service.replicas.desired else ""
    return ActionButton(
        name="Roll back",
        path=f"/services/{name}/rollback",
        command=f"mill rollback {name}{to}{' --hold' if source and offers_hold else ''}",
        expected=str(previous.number),
        submit_label=f"Roll back to {target}",
        can_rehearse=True,
        changes=(
            *commit,
            *image,
            ("revision", str(service.revision), str(previous.number)),
        ),
        steps=(strategy_text, drift_warning) if source else (strategy_text,),
        holdable_source=source if offers_hold else "",
        asks_reason=bool(source) and offers_hold,
    )


def _format_commit(revision: RevisionRow | ServiceResponse) -> str:
    return f"{revision.commit[:7]} {revision.subject or ''}" if revision.commit else "none"


def build_node_action_buttons(node: NodeRow, drain: NodeForecastRow | None) -> list[ActionButton]:
    """Return the web UI's drain or undrain button for a node, or an empty list if the node
    is down.
    """
    name = node.name
    if node.status == "down":
        return []
    if node.status == "draining":
        return [
            ActionButton(
                name="Undrain",
                path=f"/nodes/{name}/undrain",
                expected=None,
                command=f"mill undrain {name}",
                submit_label=f"Undrain {name}",
                steps=("Marks the node as schedulable. Existing allocations do not move back.",),
            )
        ]
    steps = ["The services move to other nodes, if those can take them."]
    if drain is not None:
        steps = [f"{key} cannot move, and stays: {why}." for key, why in drain.stranded.items()]
        steps += (f"{outage}." for outage in drain.outages)
        rest = "everything else" if drain.stranded else "everything"
        steps.append(f"The other nodes can take {rest} that runs on this node.")
    return [
        ActionButton(
            name="Drain",
            path=f"/nodes/{name}/drain",
            expected=None,
            command=f"mill drain {name}",
            submit_label=f"Drain {name}",
            steps=(*steps, "The node gets no new containers until you undrain it."),
        )
    ]


def build_volume_action_buttons(
    state: ClusterSnapshot, volume: VolumeResponse
) -> list[ActionButton]:
    """Return a volume's backup, verify and restore actions, or "mark as lost" if its node
    is down and no other node reaches the machine.
    """
    name = volume.name
    base_path = f"/volumes/{volume.name}"
    services = volume.services
    if volume.status in ("gone", "moving") or volume.held or volume.reachable_node_hint:
        return []
    if volume.status == "waiting":
        data = "an empty volume, because there is no backup."
        if volume.backups:
            data = (
                "the newest backup. To start empty instead, "
                f"run: mill volume forget --lost --empty {name}"
            )
        return [
            ActionButton(
                name="Mark as lost",
                path=f"{base_path}/forget",
                expected=describe_lost_volume_target(volume),
                submit_label="Mark as lost",
                command=f"mill volume forget --lost {name}",
                confirmation_text=name,
                steps=(
                    f"Abandons the data on {volume.node}. Use this only if the node is "
                    "permanently lost, and its machine is off.",
                    f"{join_names(services)} "
                    f"{choose_singular_or_plural(services, 'starts', 'start')} on "
                    f"another node with {data}",
                ),
            )
        ]
    if volume.preview or not state.store.location:  # A backup would outlive the preview.
        return []
    running = _list_running_users(state, volume)
    actions = [
        ActionButton(
            name="Back up",
            path=f"{base_path}/backup",
            expected=None,
            command=f"mill volume backup {name}",
            submit_label="Back up now",
            steps=(
                f"{join_names(running)} {choose_singular_or_plural(running, 'stays', 'stay')} up "
                "during the backup."
                if running
                else "No running service uses this volume.",
            ),
        )
    ]
    backup = next((row for row in reversed(volume.backups) if row.at == volume.last_backup), None)
    if backup is None or not backup.at:
        return actions
    label = f"backup {backup.id[:8]} ({format_time_or_date(backup.at, state.now)})"
    return [
        *actions,
        ActionButton(
            name="Verify backup",
            path=f"{base_path}/verify",
            expected=backup.id,
            command=f"mill volume verify {name} --at {backup.id[:8]}",
            submit_label="Verify now",
            steps=(
                f"Restores {label} to a temporary directory and checks it. "
                "Running services are not affected.",
            ),
        ),
        build_restore_button(state, volume, backup),
    ]


def _list_running_users(state: ClusterSnapshot, volume: VolumeResponse) -> list[str]:
    stopped = {service.name for service in state.services if service.is_stopped}
    return [name for name in volume.services if name not in stopped]


def can_restore_volume(state: ClusterSnapshot, volume: VolumeResponse) -> bool:
    is_unavailable = volume.status in ("moving", "waiting") or volume.reachable_node_hint
    return bool(state.store.location) and not is_unavailable and not volume.preview


def build_restore_button(
    state: ClusterSnapshot, volume: VolumeResponse, backup: VolumeBackupRow
) -> ActionButton:
    label = f"backup {backup.id[:8]}"
    age = ""
    if backup.at:
        label += f" ({format_time_or_date(backup.at, state.now)})"
        age = f", {format_time_span(seconds_between(backup.at, state.now))} ago,"
    warnings = list(backup.restore_warnings)
    if backup.other_lineage:
        warnings.insert(0, "this backup is of an earlier volume, or of another cluster")
    if backup.fault:
        warnings.insert(0, f"this backup failed its test: {backup.fault}")
    button = _build_data_replacement(state, volume, label, f"that backup{age}")
    return replace(
        button,
        expected=backup.id,
        command=f"{button.command} {backup.id[:8]}",
        steps=(*button.steps, *(f"Warning: {text}." for text in warnings)),
    )


def build_copy_button(
    state: ClusterSnapshot, volume: VolumeResponse, copy: VolumeCopyRow
) -> ActionButton:
    """Return the button that brings back an older copy, which may undo the last restore."""
    is_undo = bool(volume.restore and volume.restore.kept_copy == copy.folder)
    moment = "the restore" if is_undo else "that copy was set aside"
    button = _build_data_replacement(state, volume, f"the older copy {copy.folder}", moment)
    return replace(
        button,
        name="Undo restore" if is_undo else "Restore",
        submit_label="Undo restore" if is_undo else "Restore copy",
        expected=copy.folder,
        command=f"{button.command} {copy.folder}",
    )


def _build_data_replacement(
    state: ClusterSnapshot, volume: VolumeResponse, label: str, moment: str
) -> ActionButton:
    running = _list_running_users(state, volume)
    verb = choose_singular_or_plural(running, "restarts", "restart")
    return ActionButton(
        name="Restore",
        path=f"/volumes/{volume.name}/restore",
        expected=None,
        command=f"mill volume restore {volume.name} --at",
        submit_label="Restore backup",
        confirmation_text=volume.name,
        steps=(
            f"{join_names(running)} {verb} with the data from {label}."
            if running
            else f"Replaces the data with {label}.",
            f"Data written since {moment} is removed from the volume. "
            "A copy of the current data is kept, and listed on this page.",
        ),
    )


def build_resolve_button(source: SourceRow, hotfix: HotfixRow) -> ActionButton | None:
    """Return the button that resolves a hotfix, or None unless the server advises resolving."""
    record = hotfix.record
    if not record or not record.resolvable_commit:
        return None
    commit = record.resolvable_commit
    return ActionButton(
        name=f"Resolve hotfix of {hotfix.service}",
        path=f"/sources/{hotfix.source}/resolve/{hotfix.service}/{record.id}/{commit}",
        expected=None,
        command=f"mill hotfix resolve {hotfix.service}",
        submit_label=f"Resolve with {commit[:7]}",
        steps=(
            f"Declares that {commit[:7]} has the fix, although it differs from the hotfix in: "
            f"{record.differences}.",
            "The hotfix runs until that commit, or a later one, has passed the gates."
            if source.gates
            else "The commit is then deployed without another confirmation.",
        ),
    )


def build_source_action_buttons(source: SourceRow) -> list[ActionButton]:
    """Return the sync, suspend and resume actions that apply to a source."""
    if source.status == "suspended":
        return [_resume_action(source)]
    if source.hold:
        return []
    name = source.name
    base_path = f"/sources/{name}"
    return [
        ActionButton(
            name="Sync now",
            path=f"{base_path}/sync",
            expected=None,
            command=f"mill git sync {name}",
            submit_label="Sync now",
            steps=("Fetches the repository now and deploys the latest commit if it is new.",),
        ),
        ActionButton(
            name="Suspend",
            path=f"{base_path}/suspend",
            expected=None,
            command=f"mill git suspend {name}",
            submit_label=f"Suspend {name}",
            asks_reason=True,
            steps=(
                "New commits are not deployed until you resume the source. Services keep running.",
            ),
        ),
    ]


def build_end_hold_buttons(source: SourceRow, stage: StageRow | None) -> list[ActionButton]:
    """Return the button that ends only the hold, for a head that cannot be released yet."""
    head = stage.head if stage else source.head
    if not source.hold or not head or source.status == "suspended":
        return []
    steps = [f"Ends the hold. {head[:7]} or a later commit is deployed once it has no obstacle."]
    is_unfixed = stage is not None and head in stage.rolled_back
    if is_unfixed:
        steps.insert(0, f"Warning: {head[:7]} was rolled back or cancelled. Push a fix first.")
    return [
        ActionButton(
            name="Resume without a fix" if is_unfixed else f"Resume at {head[:7]}",
            path=f"/sources/{source.name}/resume/{head}",
            expected=describe_resume_target(source),
            command=f"mill git resume {source.name} --commit {head[:7]}",
            submit_label=f"Resume {source.name}",
            steps=tuple(steps),
        )
    ]


def _resume_action(source: SourceRow) -> ActionButton:
    name = source.name
    step = "Resumes automatic sync and deploys the latest commit if it is new."
    if source.hold:
        step = f"Ends the suspension only. The source stays held after its {source.hold.cause}."
    return ActionButton(
        name="Resume",
        path=f"/sources/{name}/resume",
        expected=describe_resume_target(source),
        command=f"mill git resume {name}",
        submit_label=f"Resume {name}",
        steps=(step,),
    )


def build_deploy_action_buttons(deploy: DeployView) -> list[ActionButton]:
    """Return the cancel action if the deploy is in progress."""
    first = "The build stops." if deploy.building else "The new containers stop."
    steps = (f"{first} Traffic stays on the previous revisions.",)
    if names := deploy.record.stops_first:
        steps = (
            f"{first} Stopped containers of {join_names(names)} start again with the previous "
            "revision, on the present data. A service with no other replica is down until then.",
        )
    return (
        [
            ActionButton(
                name="Cancel",
                path=f"/deploys/{deploy.id}/cancel",
                expected=None,
                command=f"mill cancel {deploy.id}",
                submit_label="Cancel deploy",
                steps=steps,
            )
        ]
        if deploy.is_running
        else []
    )


def build_stop_buttons(runs: Iterable[TaskRunRow]) -> list[ActionButton]:
    """Return a Stop button for each run that may still be running."""
    return [
        ActionButton(
            name=f"Stop {run.id}",
            path=f"/tasks/{run.id}/stop",
            expected=None,
            command=f"mill kill {run.id}",
            submit_label="Stop run",
            steps=(
                f"Gives up the run, so that its task can run again. {run.node} is down, and may "
                "still run it until it returns."
                if run.unknown
                else "Sends SIGTERM, and SIGKILL if the run does not exit in time.",
                *([f"Deploy {run.deploy} fails if it waits for this run."] if run.deploy else []),
            ),
        )
        for run in runs
        if is_run_active(run)
    ]


def build_task_action_buttons(task: TaskRow) -> list[ActionButton]:
    """Return the actions that start one run of a task, and that pause or resume its schedule."""
    name = task.name
    run = ActionButton(
        name="Run now",
        path=f"/tasks/{name}/spawn",
        expected=None,
        command=f"mill spawn {name}",
        submit_label="Run now",
        steps=("Starts one run now. The schedule is not affected.",),
    )
    if task.paused:
        resume = ActionButton(
            name="Resume",
            path=f"/tasks/{name}/unpause",
            expected=None,
            command=f"mill tasks {name} --resume",
            submit_label=f"Resume {name}",
            steps=("The task runs on its schedule again.",),
        )
        return [run, resume]
    pause = ActionButton(
        name="Pause",
        path=f"/tasks/{name}/pause",
        expected=None,
        command=f"mill tasks {name} --pause",
        submit_label=f"Pause {name}",
        asks_reason=True,
        steps=("No scheduled run starts until you resume the task. A run in progress continues.",),
    )
    return [run, pause] if task.schedule else [run]
