"""Give containers devices, such as GPUs, that are described by Container Device Interface files.

containerd applies these files only in its CRI plugin, so mill edits the OCI specification itself.

https://github.com/cncf-tags/container-device-interface/blob/main/SPEC.md
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

import msgspec

from reconciler.executor.containerd.client import ContainerRuntimeError
from reconciler.language.spec import is_cdi_name
from reconciler.versioned_structs import DECODE_ERRORS

SPEC_DIRS = (Path("/etc/cdi"), Path("/var/run/cdi"))
"""A device in a later directory replaces one of the same name in an earlier directory."""
MAX_FILE_BYTES = 1 << 20
MAX_FILES_PER_DIR = 64
MAX_REPORTED_NAMES = 256
"""The names are sent with every heartbeat."""


class _CdiStruct(msgspec.Struct, frozen=True, rename="camel", forbid_unknown_fields=True):
    """The base class for the parts of a CDI file that describe a device's changes to a container.

    Unknown fields are rejected, because the device may need them.
    """


class _CdiDeviceNode(_CdiStruct, frozen=True):
    path: str
    host_path: str = ""
    type: Literal["", "b", "c", "u", "p"] = ""
    major: int = 0
    minor: int = 0
    file_mode: int | None = None
    permissions: str = ""
    uid: int | None = None
    gid: int | None = None


class _CdiMount(_CdiStruct, frozen=True):
    host_path: str
    container_path: str
    type: str = ""
    options: tuple[str, ...] = ()


class _CdiHook(_CdiStruct, frozen=True):
    hook_name: Literal[
        "prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop"
    ]
    path: str
    args: tuple[str, ...] = ()
    env: tuple[str, ...] = ()
    timeout: int | None = None


class _CdiEdits(_CdiStruct, frozen=True):
    env: tuple[str, ...] | None = None
    device_nodes: tuple[_CdiDeviceNode, ...] | None = None
    mounts: tuple[_CdiMount, ...] | None = None
    hooks: tuple[_CdiHook, ...] | None = None
    additional_gids: tuple[int, ...] | None = None


class _CdiDevice(msgspec.Struct, frozen=True, rename="camel"):
    name: str | int
    container_edits: dict[str, Any] | None = None


class _CdiFile(msgspec.Struct, frozen=True, rename="camel"):
    kind: str
    devices: tuple[_CdiDevice, ...]
    container_edits: dict[str, Any] | None = None


class _Definition(msgspec.Struct, frozen=True):
    """A device, and the file that defines it."""

    path: Path
    file: _CdiFile
    device: _CdiDevice


def list_device_names() -> tuple[str, ...]:
    """Return the names of this machine's devices, such as `nvidia.com/gpu=0`."""
    definitions, _ = _scan()
    return tuple(sorted(filter(is_cdi_name, definitions))[:MAX_REPORTED_NAMES])


def add_devices_to_oci_spec(oci: dict[str, Any], names: Iterable[str]) -> None:
    """Add the named devices to an OCI runtime specification, as their files describe them now.

    Raises `ContainerRuntimeError` if a device is missing or needs an unsupported edit.
    """
    definitions, problems = _scan()
    applied_files: set[Path] = set()
    for name in names:
        if name not in definitions:
            raise ContainerRuntimeError(
                "; ".join([f"the CDI device {name} is not defined on this machine", *problems]),
                at="devices",
                hint=f"generate the vendor's CDI file in {' or '.join(map(str, SPEC_DIRS))}",
            )
        definition = definitions[name]
        shared = None if definition.path in applied_files else definition.file.container_edits
        applied_files.add(definition.path)
        for raw_edits in filter(None, (shared, definition.device.container_edits)):
            try:
                _apply_edits(oci, msgspec.convert(raw_edits, _CdiEdits))
            except (msgspec.ValidationError, ValueError) as error:
                raise ContainerRuntimeError(
                    f"cannot add the CDI device {name}: {error}",
                    at=str(definition.path),
                    hint="load the driver and regenerate the file; the supported edits are env, "
                    "deviceNodes, mounts, hooks and additionalGids",
                ) from error


def _scan() -> tuple[dict[str, _Definition], list[str]]:
    """Return the devices by name, and a message for each file that cannot be read."""
    definitions: dict[str, _Definition] = {}
    problems = []
    for directory in SPEC_DIRS:
        try:
            names = sorted(n for n in os.listdir(directory) if n.endswith((".json", ".yaml")))
        except OSError:
            continue
        for path in (directory / name for name in names[:MAX_FILES_PER_DIR]):
            try:
                if not path.is_file() or path.stat().st_size > MAX_FILE_BYTES:
                    problems.append(f"{path} is not a file of at most {MAX_FILE_BYTES} bytes")
                    continue
                file = _parse(path.read_bytes(), path.suffix)
            except OSError:
                problems.append(f"{path} is not readable")
                continue
            if isinstance(file, str):
                problems.append(f"{path} is invalid: {file}")
                continue
            for device in file.devices:
                definitions[f"{file.kind}={device.name}"] = _Definition(path, file, device)
    return definitions, problems


@lru_cache(maxsize=2 * MAX_FILES_PER_DIR)
def _parse(content: bytes, suffix: str) -> _CdiFile | str:
    """Return a parsed file, or why it is invalid. Cached, because every heartbeat scans."""
    decode = msgspec.json.decode if suffix == ".json" else msgspec.yaml.decode
    try:
        return decode(content, type=_CdiFile)
    except (*DECODE_ERRORS, ValueError) as error:
        return " ".join(str(error).split())


def _apply_edits(oci: dict[str, Any], edits: _CdiEdits) -> None:
    process = oci["process"]
    variables = {pair.partition("=")[0]: pair for pair in (*process["env"], *(edits.env or ()))}
    process["env"] = list(variables.values())
    groups = process["user"]["additionalGids"]
    groups += sorted(set(edits.additional_gids or ()) - {0, *groups})  # CDI ignores group 0
    for node in edits.device_nodes or ():
        _add_device_node(oci, node)
    for mount in edits.mounts or ():
        if {"bind", "rbind"} & {mount.type, *mount.options} and not os.path.exists(mount.host_path):
            raise ValueError(
                f"{mount.host_path} does not exist on this machine, but the device's Container "
                "Device Interface (CDI) file mounts it"
            )
        oci["mounts"] = [m for m in oci["mounts"] if m["destination"] != mount.container_path]
        oci["mounts"].append(
            {
                "destination": mount.container_path,
                "source": mount.host_path,
                "type": mount.type,
                "options": list(mount.options),
            }
        )
    oci["mounts"].sort(key=lambda mount: mount["destination"].rstrip("/").count("/"))
    for hook in edits.hooks or ():
        entry: dict[str, Any] = {"path": hook.path, "args": list(hook.args), "env": list(hook.env)}
        if hook.timeout:
            entry["timeout"] = hook.timeout
        oci.setdefault("hooks", {}).setdefault(hook.hook_name, []).append(entry)


def _add_device_node(oci: dict[str, Any], node: _CdiDeviceNode) -> None:
    """Add a device node and its cgroup rule, taking omitted details from the host's node."""
    kind = node.type
    major = node.major
    minor = node.minor
    mode = 0o666
    host_path = node.host_path or node.path
    try:
        status = os.stat(host_path)
    except OSError:
        status = None
    if status and (stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode)):
        kind = kind or ("c" if stat.S_ISCHR(status.st_mode) else "b")
        mode = stat.S_IMODE(status.st_mode)
        if not major:
            major = os.major(status.st_rdev)
            minor = os.minor(status.st_rdev)
    elif kind != "p" and not (kind and major):
        raise ValueError(f"{host_path} is not a device on this machine")
    linux = oci["linux"]
    user = oci["process"]["user"]
    numbers = {"type": "c" if kind == "u" else kind, "major": major, "minor": minor}
    linux["devices"] = [entry for entry in linux["devices"] if entry["path"] != node.path]
    linux["devices"].append(
        numbers
        | {
            "path": node.path,
            "fileMode": mode if node.file_mode is None else node.file_mode & 0o777,
            "uid": user["uid"] if node.uid is None else node.uid,
            "gid": user["gid"] if node.gid is None else node.gid,
        }
    )
    if kind != "p" and node.permissions != "none":
        rule = numbers | {"allow": True, "access": node.permissions or "rwm"}
        linux["resources"]["devices"].append(rule)
