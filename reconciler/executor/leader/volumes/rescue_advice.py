"""Decide which volume a rescue belongs in, and word the warnings about rescues."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import PurePosixPath

import msgspec
from msgspec.structs import replace

from reconciler.errors import printable
from reconciler.executor.containerd.file_kinds import is_disposable_directory
from reconciler.executor.containerd.rescue_record import MAX_NAMED_FILES, Rescue, WrittenDatabase
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.deploy_warnings import add_lasting_warning
from reconciler.executor.rpc.messages import OrphanedVolumeReport
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import Allocation, Deploy, WarningLabel, persistent_volumes
from reconciler.language.known_images import lookup_image_defaults
from reconciler.language.source_text_and_errors import quote_string
from reconciler.language.spec import ServiceSpec
from reconciler.language.value_parsers import container_path_error
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.volumes import suggest_volume_name
from reconciler.util.sizes import format_approximate_size


class RescueTarget(msgspec.Struct, frozen=True):
    """The subdirectory `source` of a rescue belongs in the subdirectory `target` of a volume."""

    volume: str
    source: tuple[str, ...] = ()
    target: tuple[str, ...] = ()


def list_rescues(agents: AgentPool) -> dict[Rescue, str]:
    """Return the rescues of the connected nodes, newest first, each with its node."""
    pairs = [
        (rescue, agent.node)
        for agent in agents.all_connections()
        if agent.connected
        for rescue in agent.heartbeat.rescues
    ]
    return dict(sorted(pairs, key=lambda pair: (-pair[0].since_ms, pair[0].id)))


def sort_by_size(rescues: Iterable[Rescue]) -> list[Rescue]:
    """Return the largest rescue first. Of equal ones, the later are more likely to be empty."""
    return sorted(rescues, key=lambda rescue: (-rescue.bytes, rescue.since_ms))


def find_targets(rescue: Rescue, spec: ServiceSpec | None) -> list[RescueTarget]:
    """Return the volumes in which the service would find a rescue's files, innermost first."""
    mounts = {
        PurePosixPath(posixpath.normpath(volume.path)): volume.name
        for volume in persistent_volumes(spec)
        if not volume.read_only
    }
    path = PurePosixPath(rescue.path)
    if rescue.new_path and not any(map(path.is_relative_to, mounts)):
        path = PurePosixPath(rescue.new_path)
    targets: list[RescueTarget] = []
    for mount in sorted(mounts, key=lambda mount: -len(mount.parts)):
        if path.is_relative_to(mount):
            return [*targets, RescueTarget(mounts[mount], target=path.relative_to(mount).parts)]
        if mount.is_relative_to(path) and not rescue.new_path:
            targets.append(RescueTarget(mounts[mount], source=mount.relative_to(path).parts))
    return targets


def is_disposable(rescue: Rescue, spec: ServiceSpec | None) -> bool:
    """Return True if the manifest says that a rescue's files need not survive."""
    return all(is_path_disposable(path, spec) for path in _list_paths([rescue]))


def is_orphan_disposable(path: str, spec: ServiceSpec | None) -> bool:
    """Return True if orphaned data need not survive: the manifest says so, or rescues ignore its
    path, as they do `/tmp`.
    """
    return is_disposable_directory(path) or is_path_disposable(path, spec)


def find_expiry_ms(data: Rescue | OrphanedVolumeReport, spec: ServiceSpec | None) -> int | None:
    """Return when a rescue or orphaned data is deleted for its age, or None if it never is."""
    if isinstance(data, Rescue):
        expires = not data.is_irreplaceable(is_disposable=is_disposable(data, spec))
    else:
        expires = is_orphan_disposable(data.path, spec)
    return data.until_ms if expires else None


def is_path_disposable(path: str, spec: ServiceSpec | None) -> bool:
    if spec is None:
        return False
    disposable = [*spec.disposable_paths, *spec.tmpfs]
    disposable += [volume.path for volume in spec.volumes if volume.ephemeral]
    return spec.preview_alias is not None or any(
        map(PurePosixPath(path).is_relative_to, disposable)
    )


def _list_paths(rescues: Sequence[Rescue]) -> list[str]:
    """Return the paths of the rescued files if there are few, or else their directory."""
    names = sorted({name for rescue in rescues for name in rescue.names})
    if not 0 < len(names) <= MAX_NAMED_FILES:
        return [rescues[0].path]
    return [posixpath.join(rescues[0].path, name) for name in names]


def list_status_warnings(state: State, agents: AgentPool, source: str = "") -> Iterator[str]:
    """Yield the warnings about the rescues of all services that still exist, or of a source's."""
    rescues = list_rescues(agents)
    for service in sorted({rescue.service for rescue in rescues}):
        spec = state.live_spec(service)
        if spec and source in ("", state.services[service].owner):
            own = [rescue for rescue in rescues if rescue.service == service]
            yield from list_rescue_warnings(own, spec, state, agents)


async def warn_deploy_of_rescues(ledger: Ledger, agents: AgentPool, removed: AllocOrRun) -> None:
    """Add a deploy warning, once, for each directory that a removed container wrote to."""
    state = ledger.state
    agent = agents.get(removed.node)
    rescues = (
        [item for item in agent.heartbeat.rescues if item.alloc == removed.id] if agent else []
    )
    deploy = _find_replacing_deploy(state, removed) if rescues else None
    if deploy is None:
        return
    spec = state.live_spec(removed.service)
    change = deploy.find_service_change(removed.service)
    if change and deploy.outcome != "rolling_back":  # a recreate stops before the new spec is live
        spec = state.specs.get(change.spec_hash, spec)
    for message in list(list_rescue_warnings(rescues, spec, state, agents)):
        label = WarningLabel(message, "rescue", removed.service)
        await add_lasting_warning(ledger, deploy.id, message, label=label)


def _find_replacing_deploy(state: State, removed: AllocOrRun) -> Deploy | None:
    """Return the deploy that replaced a container. For a standby, that deploy has ended."""
    if running := state.running_deploy_for_workload(removed.service):
        return running
    live = state.live_revision(removed.service)
    if live and isinstance(removed, Allocation) and removed.revision != live.number:
        return state.deploys.get(live.deploy)
    return None


def list_rescue_warnings(
    rescues: Sequence[Rescue], spec: ServiceSpec | None, state: State, agents: AgentPool
) -> Iterator[str]:
    """Yield a warning for each directory among the rescues of one service."""
    groups: dict[tuple[str, str, bool, str], list[Rescue]] = {}
    rescues = [_without_needless_new_path(rescue, spec) for rescue in rescues]
    for rescue in rescues:
        if not is_disposable(rescue, spec):
            key = (rescue.path, rescue.new_path, rescue.is_search_incomplete, rescue.failure)
            groups.setdefault(key, []).append(rescue)
    names = _suggest_volume_names(rescues, spec, state, agents) if spec else {}
    with_orphans = {
        orphan.service
        for agent in agents.all_connections()
        if agent.heartbeat.space
        for orphan in agent.heartbeat.space.left
    }
    for _, group in sorted(groups.items()):
        volume = names.get(group[0].new_path or group[0].path, "")
        yield " ".join(_iter_warning_sentences(group, spec, volume, with_orphans)).removesuffix(".")


def _without_needless_new_path(rescue: Rescue, spec: ServiceSpec | None) -> Rescue:
    """Let a volume cover a known image's data directory, although it is its working directory."""
    is_data_dir = spec is not None and lookup_image_defaults(spec.image).data_dir == rescue.path
    return replace(rescue, new_path="") if is_data_dir else rescue


def _suggest_volume_names(
    rescues: Sequence[Rescue], spec: ServiceSpec, state: State, agents: AgentPool
) -> dict[str, str]:
    """Return a volume's name for each path, which is the same in the warning of every replica."""
    used_names = {spec.name_in_production, *state.volumes, *(item.name for item in spec.volumes)}
    if spec.environment:  # the advice is for the manifest, which production reads too
        used_names |= {name.removesuffix(f"-{spec.environment.name}") for name in used_names}
    own = (rescue for rescue in list_rescues(agents) if rescue.service == spec.name)
    others = [_without_needless_new_path(rescue, spec) for rescue in own]
    names: dict[str, str] = {}
    for rescue in sorted((*rescues, *others), key=lambda item: (item.since_ms, item.path)):
        path = rescue.new_path or rescue.path
        if path not in names:
            names[path] = suggest_volume_name(spec.name_in_production, path, used_names)
            used_names.add(names[path])
    return names


def _iter_warning_sentences(
    group: Sequence[Rescue], spec: ServiceSpec | None, volume: str, with_orphans: Collection[str]
) -> Iterator[str]:
    rescue = group[0]
    prefix = f"{rescue.service}: a removed container wrote"
    if rescue.is_search_incomplete:
        yield f"{prefix} too much outside its volumes to search all of {rescue.path}."
        if rescue.failure:
            yield f"The rest was not kept: {rescue.failure}."
        else:
            yield f"The rest is kept whole, as the rescue {rescue.id}."
        yield "Give its large directories a volume, with `ephemeral = true` if they are disposable."
    else:
        paths = _list_paths(group)
        files = f"files in {rescue.path}" if paths == [rescue.path] else ", ".join(paths)
        yield f"{prefix} {files}, outside any volume."
        if rescue.failure:
            yield f"Nothing was kept: {rescue.failure}."
        elif any(item.has_database for item in group):
            yield "New containers start without that data, which is kept as a rescue."
        else:
            yield "New containers start without that data, which is kept for a week as a rescue."
        yield from _iter_choices(group, spec, volume, with_orphans)
    if rescue.failure or rescue.is_search_incomplete:
        commands = (f"`mill volume delete {item.id}`" for item in group[:MAX_NAMED_FILES])
        yield f"To dismiss this, run {' and '.join(commands)}."


def _iter_choices(
    group: Sequence[Rescue], spec: ServiceSpec | None, volume: str, with_orphans: Collection[str]
) -> Iterator[str]:
    """Yield the advice to use `disposable_paths` or a volume. With a volume, deploys cause
    downtime, so it is offered first only for a database.
    """
    rescue = group[0]
    # A service's name would select the data of its image's `VOLUME`.
    needs_id = rescue.has_anonymous_volumes or rescue.service in with_orphans
    keep = f"mill volume keep {rescue.id if needs_id else rescue.service}"
    targets = find_targets(rescue, spec)
    has_volume = any(not target.source for target in targets)
    if targets and not has_volume and not rescue.failure:
        # The record does not say whether these volumes cover all of the files.
        covered = ", ".join(posixpath.join(rescue.path, *target.source) for target in targets)
        yield f"To bring back the files in {covered}, run `{keep}`."
        yield f"The following advice applies only to files elsewhere in {rescue.path}."
    has_database = any(item.has_database for item in group)
    if spec and not has_volume:
        if not has_database:
            yield _advise_disposal(group, spec)
        yield f"If you need the data, {_advise_volume(group, spec, volume)}"
    if rescue.new_path and spec:
        paths = (PurePosixPath(path).relative_to(rescue.path) for path in _list_paths(group))
        yield (
            f"A volume must not cover {rescue.path}, which would freeze the app's version, so "
            f"{'check that the app uses' if has_volume else 'change the app to use'} "
            f"{', '.join(str(rescue.new_path / path) for path in paths)} instead."
        )
    if not rescue.failure:
        if spec is None or spec.per_node:
            yield f"To add the data to a volume, run `mill volume keep {rescue.id} VOLUME`."
        else:
            when = "To bring the data back," if has_volume else "Deploy that, and then"
            yield f"{when} run `{keep}`."
        if has_volume and has_database:  # it never expires, and may be a nearly empty one
            size = format_approximate_size(max(item.bytes for item in group))
            yield "If it conflicts, that also shows how to discard it."
            yield f"The largest rescue has {size}."
    if spec and not has_volume and has_database:
        yield _advise_disposal(group, spec)


def advise_on_written_databases(
    databases: Sequence[WrittenDatabase],
    service: str,
    spec: ServiceSpec,
    state: State,
    agents: AgentPool,
) -> str:
    """Return the changes to `spec` that keep or give up the databases in one directory of a
    container of `service`.
    """
    first = databases[0]
    names = [posixpath.relpath(database.path, first.directory) for database in databases]
    is_whole = "." in names or (len(names) > 1 and not first.new_path)
    rescue = Rescue(
        id="",
        service=service,
        alloc="",
        path=first.directory,
        since_ms=state.time_ms,
        new_path=first.new_path,
        names=() if is_whole else tuple(names),
        has_database=True,
    )
    rescue = _without_needless_new_path(rescue, spec)
    name = _suggest_volume_names([rescue], spec, state, agents)[rescue.new_path or rescue.path]
    sentences = [f"To keep it, {_advise_volume([rescue], spec, name)}"]
    if rescue.new_path:
        moved = (str(PurePosixPath(rescue.new_path, name)) for name in names[:MAX_NAMED_FILES])
        sentences.append(f"Also change the app to use {printable(', '.join(moved))}.")
    sentences.append("That deploy prints the command that brings the data into the volume.")
    sentences.append(_advise_disposal([rescue], spec))
    return " ".join(sentences).removesuffix(".")


def _advise_disposal(group: Sequence[Rescue], spec: ServiceSpec) -> str:
    paths = _list_paths(group)
    # Later uploads below a directory with code would count as disposable too.
    covers_code = group[0].new_path and paths == [group[0].path]
    if covers_code or any(map(container_path_error, paths)):
        return "If the data is disposable, make the app write it to /tmp."
    listed = ", ".join(map(quote_string, paths))
    action = (
        "merge this into the service's list" if spec.disposable_paths else "list it in the service"
    )
    return f"If the data is disposable, {action}: disposable_paths = [{listed}]."


def _advise_volume(group: Sequence[Rescue], spec: ServiceSpec, name: str) -> str:
    if spec.per_node:
        return "use a host directory (`folder`), because a `per_node` service cannot have a volume."
    path = quote_string(group[0].new_path or group[0].path)
    line = f'add to the service: volume "{name}" {{ path = {path}; size = "5Gi"'
    overlaps = spec.replicas > 1 or spec.strategy not in ("auto", "recreate")
    if overlaps and not any(rescue.has_database for rescue in group):
        return (
            f"{line}; shared = true }}. All replicas then run on the volume's node, and two "
            "versions write to it during a deploy."
        )
    change = ", and remove `replicas` and `strategy`, because of the database" if overlaps else ""
    return (
        f"{line} }}{change}. The service then has one replica, on the volume's node, and each "
        "deploy stops it briefly."
    )
