"""Prepare a container before it runs: its root file system, its volumes and its
containerd record.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import stat
import threading
from collections import deque
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePosixPath
from weakref import WeakValueDictionary

import msgspec
from google.protobuf import any_pb2

from reconciler.errors import Unprocessable
from reconciler.executor.containerd import cdi_devices, grpc_methods, mountpoints
from reconciler.executor.containerd.apparmor import HOST_APPARMOR
from reconciler.executor.containerd.cgroups import host_cgroup_version
from reconciler.executor.containerd.client import (
    ContainerdClient,
    ContainerRuntimeError,
    RuntimeAlreadyExistsError,
    RuntimeNotFoundError,
)
from reconciler.executor.containerd.generated import (
    containers_pb2,
    runc_options_pb2,
    snapshots_pb2,
    types_pb2,
)
from reconciler.executor.containerd.generated.types_pb2 import Mount
from reconciler.executor.containerd.oci_runtime_spec import (
    BindMount,
    ContainerSpec,
    ContainerUser,
    MountedFile,
    build_runtime_spec,
    find_device_nodes,
    resolve_ulimits,
)
from reconciler.language.shared_limits_and_parsers import unmounted_image_volumes
from reconciler.language.spec import cdi_device_names

STDIN_LABEL = "mill.stdin"
STDOUT_LABEL = "mill.stdout"
STDERR_LABEL = "mill.stderr"
STOP_SIGNAL_LABEL = "mill.stop-signal"
CGROUP_LABEL = "mill.cgroup"
CPU_MAX_LABEL = "mill.cpu-max"
ANONYMOUS_VOLUMES_LABEL = "mill.leaves"
ALL_DATABASES_LABEL = "mill.all-databases"
"""Missing before 0.23.0. In such a container, only an SQLite database gets a deploy refused."""
GROUPS_LABEL = "mill.groups"
"""The IDs of the manifest's `groups`, which also apply to a command that runs as another user."""
"""These labels on a container record hold the settings needed after its creation, possibly by a
restarted agent.
"""

_SPEC_TYPE_URL = "types.containerd.io/opencontainers/runtime-spec/1/Spec"
_BASE_SPEC_ANNOTATION = "mill.spec-without-cdi"
"""The OCI specification before CDI devices were added, from which each start adds them again."""
_RUNTIME_NAME = "io.containerd.runc.v2"

_GC_ROOT_LABELS = {"containerd.io/gc.root": "mill"}
"""Labels that protect a container's snapshot from garbage collection until its record references
it. A lease would need two more writes to containerd's database, which cost half as much as a
prepare.
"""

_RESTRICTED_ROOT_MODE, _DEFAULT_ROOT_MODE = 0o700, 0o755
"""The mode of `/` as created by a containerd with umask 077, and the correct mode."""


class RecordedMount(msgspec.Struct, frozen=True):
    """A mount in a container's stored OCI spec."""

    destination: str = ""
    source: str = ""


class _RecordedProcess(msgspec.Struct, frozen=True):
    user: ContainerUser = ContainerUser()


class _RecordedSpec(msgspec.Struct, frozen=True):
    """The parts of a container's stored OCI spec that are read again before each start."""

    mounts: tuple[RecordedMount, ...] = ()
    process: _RecordedProcess = _RecordedProcess()


class PreparedContainer(msgspec.Struct, frozen=True):
    """A container's record and root file system, from which its task is created."""

    record: containers_pb2.Container
    rootfs: list[types_pb2.Mount]


async def ensure_container_record(
    client: ContainerdClient, spec: ContainerSpec
) -> PreparedContainer | None:
    """Create the container's snapshot and record, and return them. An existing record is left
    unchanged, and None is returned.

    Mounted files are always written, because those in memory are lost in a reboot.
    """
    # Also for an existing record: it names the profile, which a reboot has unloaded.
    apparmor = (
        await asyncio.to_thread(HOST_APPARMOR.ensure_profile_loaded)
        if HOST_APPARMOR.is_enabled()
        else ""
    )
    mounts, is_new = await _ensure_snapshot(client, spec)
    layers = SnapshotLayers(mounts)
    fix_root_directory_mode(layers.directories[0])
    recorded_user = None if is_new else await _get_recorded_user(client, spec.id)
    cdi_names = cdi_device_names(spec.devices)
    if recorded_user is not None:
        write_mounted_files(spec.files, recorded_user, layers)
        if cdi_names:
            await _refresh_cdi_devices(client, spec.id, cdi_names)
        return None
    user = resolve_user(spec.image.config.user if spec.user is None else spec.user, layers)
    group_ids = resolve_groups(spec.groups, layers)
    user = user.with_groups(group_ids)
    spec = msgspec.structs.replace(
        spec,
        binds=(*spec.binds, *write_mounted_files(spec.files, user, layers)),
        ulimits=resolve_ulimits(spec.ulimits, client.get_inherited_process_limits),
    )
    device_nodes = find_device_nodes(
        (device for device in spec.devices if not device.cdi), privileged=spec.privileged
    )
    scratch = await asyncio.to_thread(prepare_container_volumes, spec, layers, user)
    anonymous_binds = prepare_anonymous_volumes(
        spec.image.config.volumes, _mount_targets(spec), layers
    )
    preserved_paths = [bind.target for bind in anonymous_binds] if spec.leaves else []
    volumes = (*scratch, *anonymous_binds)
    spec = msgspec.structs.replace(spec, binds=(*volumes, *spec.binds))
    cgroup_v2 = host_cgroup_version() == 2
    oci = build_runtime_spec(
        spec,
        user,
        client.get_inherited_process_limits,
        device_nodes,
        cgroup_v2=cgroup_v2,
        apparmor=apparmor,
    )
    record = containers_pb2.Container(
        id=spec.id,
        image=spec.image.name,
        labels=spec.labels
        | {STDOUT_LABEL: spec.stdout, STDERR_LABEL: spec.stderr}
        | ({STDIN_LABEL: spec.stdin} if spec.stdin else {})
        | ({GROUPS_LABEL: " ".join(map(str, group_ids))} if group_ids else {})
        | {STOP_SIGNAL_LABEL: spec.stop_signal or spec.image.config.stop_signal}
        | {CGROUP_LABEL: spec.cgroup, CPU_MAX_LABEL: str(spec.cpu_max_milli)}
        | {ALL_DATABASES_LABEL: "true"}
        | {ANONYMOUS_VOLUMES_LABEL: msgspec.json.encode(preserved_paths).decode()},
        snapshotter=client.snapshotter,
        snapshot_key=spec.id,
        runtime=_runtime_config(client),
        spec=any_pb2.Any(
            type_url=_SPEC_TYPE_URL, value=_add_cdi_devices(msgspec.json.encode(oci), cdi_names)
        ),
    )
    with contextlib.suppress(RuntimeAlreadyExistsError):
        request = containers_pb2.CreateContainerRequest(container=record)
        await client.call_ignoring_cancellation(grpc_methods.CONTAINER_CREATE, request)
        return PreparedContainer(record, mounts)
    return None


def _add_cdi_devices(base_spec: bytes, names: Sequence[str]) -> bytes:
    """Return an encoded OCI specification with the named CDI devices, if there are any."""
    if not names:
        return base_spec
    oci = msgspec.json.decode(base_spec)
    cdi_devices.add_devices_to_oci_spec(oci, names)
    oci.setdefault("annotations", {})[_BASE_SPEC_ANNOTATION] = base_spec.decode()
    return msgspec.json.encode(oci)


async def _refresh_cdi_devices(
    client: ContainerdClient, container_id: str, names: Sequence[str]
) -> None:
    """Replace a container's record if its CDI devices have changed, as after a driver update or a
    reboot. The snapshot stays, because of `_GC_ROOT_LABELS`.
    """
    record = await get_container_record(client, container_id)
    base_spec = msgspec.json.decode(record.spec.value)["annotations"][_BASE_SPEC_ANNOTATION]
    current_spec = _add_cdi_devices(base_spec.encode(), names)
    if current_spec != record.spec.value:
        record.spec.value = current_spec
        await client.call_ignoring_cancellation(
            grpc_methods.CONTAINER_DELETE, containers_pb2.DeleteContainerRequest(id=container_id)
        )
        await client.call_ignoring_cancellation(
            grpc_methods.CONTAINER_CREATE, containers_pb2.CreateContainerRequest(container=record)
        )


def list_recorded_mounts(record: containers_pb2.Container) -> tuple[RecordedMount, ...]:
    return msgspec.json.decode(record.spec.value, type=_RecordedSpec).mounts


def list_anonymous_volumes(record: containers_pb2.Container, declared: Iterable[str]) -> list[str]:
    """Return the image's `declared` volume paths that are stored in the container's
    writable layer.
    """
    in_layer = {
        mount.destination
        for mount in list_recorded_mounts(record)
        if mount.source.startswith(f"{ROOTFS_DIR}/")
    }
    return [path for path in unmounted_image_volumes(declared, ()) if path in in_layer]


async def get_container_record(
    client: ContainerdClient, container_id: str
) -> containers_pb2.Container:
    """Return containerd's metadata record of a container. Raises `RuntimeNotFoundError` if there is
    none.
    """
    request = containers_pb2.GetContainerRequest(id=container_id)
    return (await client.call(grpc_methods.CONTAINER_GET, request)).container


async def _get_recorded_user(client: ContainerdClient, container_id: str) -> ContainerUser | None:
    """Return the user that the container runs as, or None if the container has no record."""
    try:
        record = await get_container_record(client, container_id)
    except RuntimeNotFoundError:
        return None
    return msgspec.json.decode(record.spec.value, type=_RecordedSpec).process.user


def check_volume_dirs_not_replaced(
    record: containers_pb2.Container, rootfs: list[types_pb2.Mount]
) -> None:
    """Raise `ContainerRuntimeError` if a volume's directory has been replaced (see
    `is_mount_source_replaced`).
    """
    for mount in list_recorded_mounts(record):
        if mount.source.startswith(f"{ROOTFS_DIR}/") and is_mount_source_replaced(
            mount.source, SnapshotLayers(rootfs)
        ):
            hint = "recreate the container with: mill restart SERVICE"
            raise ContainerRuntimeError(
                f"cannot mount the volume: the directory of volume {mount.destination} was "
                "replaced by something else",
                at=record.id,
                hint=hint,
            )


async def adopt_orphaned_task(client: ContainerdClient, container_id: str) -> None:
    """Recreate the container record and snapshot of a containerd task (process) that has lost its
    record, so that the task can be removed.
    """
    request = snapshots_pb2.PrepareSnapshotRequest(
        snapshotter=client.snapshotter, key=container_id, labels=_GC_ROOT_LABELS
    )
    with contextlib.suppress(RuntimeAlreadyExistsError):
        await client.call_ignoring_cancellation(grpc_methods.SNAPSHOT_PREPARE, request)
    record = containers_pb2.Container(
        id=container_id,
        snapshotter=client.snapshotter,
        snapshot_key=container_id,
        runtime=_runtime_config(client),
        spec=any_pb2.Any(type_url=_SPEC_TYPE_URL, value=b"{}"),
    )
    with contextlib.suppress(RuntimeAlreadyExistsError):
        create = containers_pb2.CreateContainerRequest(container=record)
        await client.call_ignoring_cancellation(grpc_methods.CONTAINER_CREATE, create)


def _runtime_config(client: ContainerdClient) -> containers_pb2.Container.Runtime:
    options = runc_options_pb2.Options(root=str(client.runc_root))
    packed = any_pb2.Any(type_url="containerd.runc.v1.Options", value=options.SerializeToString())
    return containers_pb2.Container.Runtime(name=_RUNTIME_NAME, options=packed)


def fix_root_directory_mode(directory: Path) -> None:
    """Make a container's root directory accessible to all users, if its mode is 0700."""
    if stat.S_IMODE(directory.stat().st_mode) == _RESTRICTED_ROOT_MODE:
        directory.chmod(_DEFAULT_ROOT_MODE)


async def _ensure_snapshot(
    client: ContainerdClient, spec: ContainerSpec
) -> tuple[list[types_pb2.Mount], bool]:
    """Create the container's snapshot if necessary. Return its mounts, and whether it was just
    created.
    """
    request = snapshots_pb2.PrepareSnapshotRequest(
        snapshotter=client.snapshotter,
        key=spec.id,
        parent=spec.image.chain_id,
        labels=_GC_ROOT_LABELS,
    )
    try:
        return list(
            (await client.call_ignoring_cancellation(grpc_methods.SNAPSHOT_PREPARE, request)).mounts
        ), True
    except RuntimeAlreadyExistsError:
        return await get_snapshot_mounts(client, spec.id), False


async def get_snapshot_mounts(client: ContainerdClient, key: str) -> list[types_pb2.Mount]:
    """Return the mounts that make up a snapshot's file system."""
    request = snapshots_pb2.MountsRequest(snapshotter=client.snapshotter, key=key)
    return list((await client.call(grpc_methods.SNAPSHOT_MOUNTS, request)).mounts)


# layers
#
# Read the files of a container that is not running directly from its layers, without mounting them.
#
# Layers are merged as in overlayfs: the uppermost entry of a name wins, directories of the same
# name are merged, and a 0:0 character device or an opaque directory hides the lower layers.
# Symlinks are resolved only within the image, because a malicious one could point to the host's
# files.

_MAX_SYMLINKS = 40
"""The same limit as the kernel's."""

_OPAQUE_XATTR = "trusted.overlay.opaque"


class OverlayFileEntry(msgspec.Struct, frozen=True):
    """A file or directory in the merged view of a snapshot's layers.

    `path` has its symlinks resolved. `layer_paths` are its locations on the host, uppermost first:
    several for a directory that exists in several layers, otherwise one.
    """

    path: tuple[str, ...]
    layer_paths: tuple[Path, ...]


class SnapshotLayers:
    """The layer directories of a snapshot, taken from containerd's mounts. The first is the
    writable layer.
    """

    def __init__(self, mounts: Sequence[Mount]) -> None:
        directories = [Path(mount.source) for mount in mounts if mount.type == "bind"]
        options = dict(o.partition("=")[::2] for mount in mounts for o in mount.options)
        for key in ("upperdir", "lowerdir"):
            directories += [
                Path(directory) for directory in options.get(key, "").split(":") if directory
            ]
        self.directories = tuple(directories)

    def find_file_entry(self, path: str) -> OverlayFileEntry | None:
        """Return the entry at `path`, following symlinks, or None if it is missing or the symlinks
        form a loop.
        """
        root = OverlayFileEntry((), self.directories)
        stack = [root]  # the directories entered so far, for `..`
        pending = deque(path.split("/"))
        symlink_count = 0
        while pending:
            name = pending.popleft()
            if name in ("", "."):
                continue
            if name == "..":
                stack = stack[:-1] or [root]
                continue
            merged = find_overlay_directory_entry(stack[-1], name)
            if merged is None:
                return None
            target = _read_symlink(merged)
            if target is None:
                stack.append(merged)
                continue
            symlink_count += 1
            if symlink_count > _MAX_SYMLINKS:
                return None
            pending.extendleft(reversed(target.split("/")))
            if target.startswith("/"):
                stack = [root]
        return stack[-1]

    def read_text(self, path: str, limit_bytes: int) -> str:
        """Return up to `limit_bytes` of a regular file as text, or '' if there is no such file."""
        merged = self.find_file_entry(path)
        if merged is None:
            return ""
        try:
            file = os.open(merged.layer_paths[0], os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        except OSError:
            return ""
        with os.fdopen(file, "rb") as stream:
            if not stat.S_ISREG(os.fstat(file).st_mode):
                return ""
            return stream.read(limit_bytes).decode(errors="replace")

    def ensure_directory(self, path: str) -> tuple[str, ...] | None:
        """Create a directory at `path` if necessary. Return its resolved path, or None if a file is
        in the way.

        This writes to the top layer, so use it only on a snapshot that has not been mounted or
        written to.
        """
        names = [name for name in os.path.normpath(f"/{path}").split("/") if name]
        current = OverlayFileEntry((), self.directories)
        for index in range(1, len(names) + 1):
            merged = self.find_file_entry("/".join(names[:index]))
            if merged is None:
                merged = OverlayFileEntry((*current.path, names[index - 1]), ())
                self._copy_up_directory(merged.path)
            elif not merged.layer_paths[0].is_dir():
                return None
            current = merged
        return current.path

    def add_permission_bits(self, path: tuple[str, ...], bits: int) -> None:
        """Add permission bits to a directory, in the top layer. `path` contains no links."""
        self._copy_up_directory(path)
        upper_path = self.directories[0].joinpath(*path)
        upper_path.chmod(stat.S_IMODE(upper_path.stat().st_mode) | bits)

    def resolve_symlinks(self, path: str) -> str:
        """Return `path` with the links in its existing part resolved."""
        absolute = PurePosixPath("/", path)
        for prefix in (absolute, *absolute.parents):
            merged = self.find_file_entry(str(prefix))
            if merged is not None:
                return str(PurePosixPath("/", *merged.path, absolute.relative_to(prefix)))
        return str(absolute)

    def _copy_up_directory(self, path: tuple[str, ...]) -> None:
        """Create a directory and its parents in the top layer, with the owners and modes that they
        have in lower layers.
        """
        for index in range(1, len(path) + 1):
            upper_path = self.directories[0].joinpath(*path[:index])
            if upper_path.is_dir():
                continue
            lower_entry = self.find_file_entry("/".join(path[:index]))
            upper_path.mkdir()
            upper_path.chmod(0o755)  # regardless of this process's umask
            if lower_entry is not None:
                lower_status = lower_entry.layer_paths[0].stat()
                os.chown(upper_path, lower_status.st_uid, lower_status.st_gid)
                upper_path.chmod(stat.S_IMODE(lower_status.st_mode))


def find_overlay_directory_entry(directory: OverlayFileEntry, name: str) -> OverlayFileEntry | None:
    """Return the entry called `name` in a merged directory, or None if it is missing or deleted."""
    layer_paths: list[Path] = []
    for layer_path in directory.layer_paths:
        entry = layer_path / name
        try:
            status = entry.lstat()
        except OSError:
            continue
        if stat.S_ISCHR(status.st_mode) and status.st_rdev == 0:
            break
        if not stat.S_ISDIR(status.st_mode):
            layer_paths = layer_paths or [entry]
            break
        layer_paths.append(entry)
        if _is_opaque(entry):
            break
    return OverlayFileEntry((*directory.path, name), tuple(layer_paths)) if layer_paths else None


def _read_symlink(merged: OverlayFileEntry) -> str | None:
    try:
        return os.readlink(merged.layer_paths[0])
    except OSError:
        return None


def _is_opaque(directory: Path) -> bool:
    try:
        return os.getxattr(directory, _OPAQUE_XATTR, follow_symlinks=False) == b"y"
    except OSError:
        return False


# -- resolving user and group names with the image's /etc/passwd and /etc/group --------------------

_MAX_PASSWD_FILE_BYTES = 1 << 20
"""Only this much of a passwd or group file is read."""

_MAX_ID = 2**31 - 1


def resolve_user(text: str, layers: SnapshotLayers) -> ContainerUser:
    """Resolve '', 'NAME', 'UID', 'NAME:GROUP', 'NAME:', ':GROUP' and so on to numeric ids, by
    Docker's rules.

    The default user is 0. Without a group, the user's primary and supplementary groups apply.
    Numeric ids need no entry in the image. Raises `Unprocessable` if a name is unknown.
    """
    user, _, group = text.strip().partition(":")
    users = _read_etc_rows(layers, "passwd", 4)
    groups = _read_etc_rows(layers, "group", 3)
    name, uid, gid = _look_up_user(user or "0", users)
    if group:
        gid = _look_up_group(group, groups)
        return ContainerUser(uid=uid, gid=gid, groups=(gid,))
    member_of = {int(row[2]) for row in groups if name and name in row[3].split(",")}
    # Include the primary group, or the user could access a file that denies that group.
    return ContainerUser(uid=uid, gid=gid, groups=tuple(sorted({gid, *member_of})))


def resolve_groups(names: Sequence[str], layers: SnapshotLayers) -> tuple[int, ...]:
    """Resolve group names and numeric ids. Raises `Unprocessable` if a name is not in the image."""
    rows = _read_etc_rows(layers, "group", 3) if names else []
    return tuple(_look_up_group(name, rows, attribute="groups") for name in names)


def _look_up_user(user: str, users: list[list[str]]) -> tuple[str, int, int]:
    """Return a user's name, uid and gid. A numeric id or root without a passwd entry gets no name
    and group 0.
    """
    column = 2 if _is_number(user) else 0
    for row in users:
        if row[column] == user:
            return row[0], int(row[2]), int(row[3])
    if _is_number(user) or user == "root":
        return "", _parse_id(user) if _is_number(user) else 0, 0
    hint = "use a name from the image's /etc/passwd, or a numeric UID"
    raise Unprocessable(f"the image has no user {user!r}", at="user", hint=hint)


def _look_up_group(group: str, groups: list[list[str]], attribute: str = "user") -> int:
    if _is_number(group):
        return _parse_id(group)
    for row in groups:
        if row[0] == group:
            return int(row[2])
    hint = "use a name from the image's /etc/group, or a numeric GID"
    raise Unprocessable(f"the image has no group {group!r}", at=attribute, hint=hint)


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdecimal()


def _parse_id(text: str) -> int:
    if len(text.lstrip("0")) > len(str(_MAX_ID)) or int(text) > _MAX_ID:
        raise Unprocessable(f"user or group ID {text} exceeds the maximum of {_MAX_ID}", at="user")
    return int(text)


def _read_etc_rows(layers: SnapshotLayers, name: str, width: int) -> list[list[str]]:
    """Return the rows of /etc/NAME whose id columns are valid numbers."""
    lines = layers.read_text(f"/etc/{name}", _MAX_PASSWD_FILE_BYTES).splitlines()
    rows = [[*line.split(":"), "", "", ""] for line in lines]
    return [
        row
        for row in rows
        if all(_is_number(cell) and int(cell) <= _MAX_ID for cell in row[2:width])
    ]


# anonymous volumes
#
# Each directory that a Dockerfile declares as `VOLUME` gets its own mount, which is always
# writable.
#
# Docker creates a separate directory and copies the image's content into it. Bind-mounting the
# container's directory onto itself has the same effect: nothing is copied, a read-only root does
# not affect it, and it is removed with the container.

ROOTFS_DIR = "rootfs"
"""The path of the container's root file system, relative to the runc bundle."""


def prepare_anonymous_volumes(
    volumes: Iterable[str], mounted_paths: Iterable[str], layers: SnapshotLayers
) -> tuple[BindMount, ...]:
    """Return the bind mounts for an image's volumes, creating the directories that the image lacks.

    The manifest's mounts (`mounted_paths`) take precedence, even if they are a parent of a volume.
    Otherwise data that should persist would end up in the anonymous volume, and be removed with the
    container.
    """
    binds = []
    for volume in unmounted_image_volumes(volumes, mounted_paths):
        path = layers.ensure_directory(volume)
        if path:
            binds.append(BindMount("/".join((ROOTFS_DIR, *path)), volume, read_only=False))
    return tuple(binds)


def is_mount_source_replaced(source: str, layers: SnapshotLayers) -> bool:
    """Return True if a mount source in the container's own file system is no longer a plain
    directory at that path.

    A container may replace a directory with a symlink between two starts, and the host would follow
    it to the host's own files.
    """
    names = tuple(source.split("/")[1:])
    merged = layers.find_file_entry("/".join(names))
    return merged is None or merged.path != names or not merged.layer_paths[0].is_dir()


# -- the manifest's storage: volumes, ephemeral volumes and tmpfs ----------------------------------

_EPHEMERAL_DIR = ".mill-ephemeral"
"""A directory in the container's own layer, for ephemeral volumes that cannot stay in place."""


def prepare_container_volumes(
    spec: ContainerSpec, layers: SnapshotLayers, user: ContainerUser
) -> tuple[BindMount, ...]:
    """Create the volumes that the manifest declares for a container, so that `user` can write to
    them. Blocks.

    Returns the mounts of the ephemeral volumes.
    """
    targets = {target: layers.resolve_symlinks(target) for target in _mount_targets(spec)}
    directories = {
        bind.target: Path(bind.source)
        for bind in spec.binds
        if bind.new or bind.foreign or Path(bind.source).is_dir()
    }
    for bind in spec.binds:
        if bind.new:
            initialize_volume(Path(bind.source), bind.target, layers, user)
    scratch = []
    for index, target in enumerate(spec.scratch):
        path = _create_ephemeral_in_place(target, targets, layers, user)
        if path is None:
            path = (_EPHEMERAL_DIR, str(index))
            directories[target] = layers.directories[0].joinpath(*path)
            initialize_volume(directories[target], target, layers, user)
        scratch.append(BindMount("/".join((ROOTFS_DIR, *path)), target, read_only=False))
    tmpfs = {mount.target for mount in spec.tmpfs}
    foreign = {bind.target for bind in spec.binds if bind.foreign}
    on_host = {
        targets[target]: directory
        for target, directory in directories.items()
        if target not in foreign
    }
    for target, resolved in targets.items():
        outer = mountpoints.find_enclosing_mount(resolved, targets.values())
        if outer in on_host:
            names = PurePosixPath(resolved).relative_to(outer).parts
            is_file = target not in {*directories, *tmpfs, *spec.scratch}
            mountpoints.create_mountpoint_in_volume(
                on_host[outer], names[:-1] if is_file else names, user, tmpfs=target in tmpfs
            )
        elif outer is None and target in tmpfs and (path := layers.ensure_directory(resolved)):
            layers.add_permission_bits(path, mountpoints.TMPFS_MODE)
    for target in (*directories, *tmpfs, *spec.scratch):
        _make_parents_traversable(targets[target], layers, user)
    return tuple(scratch)


def _mount_targets(spec: ContainerSpec) -> list[str]:
    return [
        *(mount.target for mount in spec.tmpfs),
        *(bind.target for bind in spec.binds),
        *spec.scratch,
    ]


def _create_ephemeral_in_place(
    target: str, targets: dict[str, str], layers: SnapshotLayers, user: ContainerUser
) -> tuple[str, ...] | None:
    """Use the directory at `target` itself as an ephemeral volume, which copies nothing.

    Returns its path, or None if the volume needs a copy: because `user` cannot write there, or
    because mounts are nested. runc looks up a mount's source after it has mounted the outer ones.
    """
    resolved = targets[target]
    mounts = ("/dev", *targets.values())
    if mountpoints.find_enclosing_mount(resolved, mounts) or any(
        mountpoints.find_enclosing_mount(mount, [resolved]) for mount in mounts
    ):
        return None
    merged = layers.find_file_entry(target)
    if merged is not None and not mountpoints.user_has_path_access(
        user, merged.layer_paths[0], mountpoints.WRITE_ACCESS
    ):
        return None
    path = layers.ensure_directory(target)
    if not path:
        raise Unprocessable(
            f"cannot mount a volume at {target}: that path is a file in the image",
            hint="mount the volume at a directory path",
        )
    if merged is None:
        os.chown(layers.directories[0].joinpath(*path), user.uid, user.gid)
    return path


def _make_parents_traversable(target: str, layers: SnapshotLayers, user: ContainerUser) -> None:
    """Let `user` pass through the image's directories above a mount, such as /root."""
    for parent in PurePosixPath(target).parents:
        merged = layers.find_file_entry(str(parent))
        if (
            merged is not None
            and merged.layer_paths[0].is_dir()
            and not mountpoints.user_has_path_access(user, merged.layer_paths[0], os.X_OK)
        ):
            layers.add_permission_bits(merged.path, stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH)


# initializing a new volume
#
# A new volume starts as a copy of the image's directory at its mount path, including owners and
# modes.
#
# Docker does the same, and databases rely on it: their images contain an empty directory owned by
# their user. If the image has nothing there, or a directory that the container's user cannot write
# to, the volume belongs to that user.

PARTIAL_SUFFIX = ".begun"
"""The name suffix of a directory that is still incomplete. A volume name cannot end with it."""
_NEW_VOLUME_MODE = 0o755
_VOLUME_LOCKS = WeakValueDictionary[Path, threading.Lock]()
"""One lock for each volume that a thread is initializing, because replicas can share a volume."""
_VOLUME_LOCKS_GUARD = threading.Lock()


def initialize_volume(
    directory: Path, target: str, layers: SnapshotLayers, user: ContainerUser
) -> None:
    """Create a volume's directory from the image's content at `target`, atomically and durably.
    Does nothing if it exists. Blocks.
    """
    with _VOLUME_LOCKS_GUARD:
        lock = _VOLUME_LOCKS.setdefault(directory, threading.Lock())
    with lock:
        if not directory.exists():
            _create_volume(directory, target, layers, user)


def _create_volume(
    directory: Path, target: str, layers: SnapshotLayers, user: ContainerUser
) -> None:
    directory.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    partial = directory.with_name(f"{directory.name}{PARTIAL_SUFFIX}")
    shutil.rmtree(partial, ignore_errors=True)
    merged = layers.find_file_entry(target)
    if merged is None:
        partial.mkdir()
        partial.chmod(_NEW_VOLUME_MODE)  # regardless of this process's umask
        os.chown(partial, user.uid, user.gid)
    elif not merged.layer_paths[0].is_dir():
        raise Unprocessable(
            f"cannot mount a volume at {target}: that path is a file in the image",
            hint="mount the volume at a directory path",
        )
    else:
        copy_overlay_file_entry(merged, partial, {})
        mountpoints.make_directory_writable_by_user(partial, user)
    partial.rename(directory)
    _fsync_path(directory.parent)


def copy_overlay_file_entry(
    merged: OverlayFileEntry, destination: Path, hard_links: dict[tuple[int, int], Path]
) -> None:
    """Copy a merged entry recursively, with its metadata. Symlinks are never followed, because the
    image is untrusted.
    """
    source = merged.layer_paths[0]
    status = source.lstat()
    link_target = hard_links.get((status.st_dev, status.st_ino))
    if link_target is not None:
        os.link(link_target, destination, follow_symlinks=False)
        return
    if stat.S_ISDIR(status.st_mode):
        destination.mkdir()
        for name in sorted(
            {entry.name for layer_path in merged.layer_paths for entry in layer_path.iterdir()}
        ):
            entry = find_overlay_directory_entry(merged, name)
            if entry is not None:
                copy_overlay_file_entry(entry, destination / name, hard_links)
        _fsync_path(destination)
    elif stat.S_ISLNK(status.st_mode):
        destination.symlink_to(os.readlink(source))
    elif stat.S_ISREG(status.st_mode):
        shutil.copyfile(source, destination, follow_symlinks=False)
        _fsync_path(destination)  # databases trust these files, even after a power failure
    else:
        os.mknod(destination, status.st_mode, status.st_rdev)
    if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
        hard_links[status.st_dev, status.st_ino] = destination
    os.chown(destination, status.st_uid, status.st_gid, follow_symlinks=False)
    if not stat.S_ISLNK(status.st_mode):
        destination.chmod(stat.S_IMODE(status.st_mode))  # after chown, which clears setuid
    _copy_xattrs(source, destination)
    os.utime(destination, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)


def _copy_xattrs(source: Path, destination: Path) -> None:
    for name in os.listxattr(source, follow_symlinks=False):
        if not name.startswith("trusted.overlay."):  # overlayfs metadata is not part of the data
            value = os.getxattr(source, name, follow_symlinks=False)
            os.setxattr(destination, name, value, follow_symlinks=False)


def _fsync_path(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


# -- mounted files: written on the host and bind-mounted into the container ------------------------


def write_mounted_files(
    files: Iterable[MountedFile], user: ContainerUser, layers: SnapshotLayers
) -> tuple[BindMount, ...]:
    """Write the files on the host, and return the bind mounts for them.

    The mounts are read-only, because a container could otherwise fill the machine's memory. An
    owner can always read a file, so files without an explicit owner belong to the container's user.
    """
    return tuple(_write_mounted_file(file, user, layers) for file in files)


def _write_mounted_file(
    file: MountedFile, user: ContainerUser, layers: SnapshotLayers
) -> BindMount:
    existing = layers.find_file_entry(file.target)
    if existing is not None and existing.layer_paths[0].is_dir():
        raise Unprocessable(
            f"cannot mount a file at {file.target}: that path is a directory in the image",
            at="file",
            hint=f'give the full path of the file: file "{file.target}/NAME"',
        )
    owner = resolve_user(file.owner, layers) if file.owner else user
    _update_file_in_place(Path(file.source), file.data, file.mode, owner)
    return BindMount(file.source, file.target, read_only=True)


def _update_file_in_place(path: Path, data: bytes, mode: int, owner: ContainerUser) -> None:
    """Write a file in place, and only if its content differs, because a running container has this
    very inode mounted.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    with os.fdopen(descriptor, "r+b") as stream:
        if stream.read() != data:
            stream.seek(0)
            stream.truncate()
            stream.write(data)
        os.fchown(descriptor, owner.uid, owner.gid)
        os.fchmod(descriptor, mode)
