"""Describe a container, and translate the description into an OCI runtime specification for runc.
Pure.

https://github.com/opencontainers/runtime-spec/blob/v1.0.2/config.md
"""

from __future__ import annotations

import errno
import os
import platform
import posixpath
import re
import stat
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from reconciler.errors import Unprocessable
from reconciler.executor.containerd.client import ContainerRuntimeError
from reconciler.executor.containerd.daemon import InheritedProcessLimits
from reconciler.executor.containerd.pull import PulledImage
from reconciler.language.container_settings import (
    ALL_CAPABILITIES,
    CAPABILITIES,
    DEFAULT_CAPABILITIES,
)
from reconciler.language.spec import ContainerSettings, Device, Ulimit
from reconciler.oci.image import ImageConfig
from reconciler.util.disposable_processes import DISPOSABLE_OOM_SCORE

CPU_PERIOD_US = 100_000
MIN_CPU_QUOTA_US = 1_000
"""The kernel's own lower bound for a quota."""
STARTUP_CPU_QUOTA_US = CPU_PERIOD_US
"""runc sets a container up inside its cgroup, which took 0.35 s under a small CPU limit. So every
container starts with at least one core, and `limit_cpu` lowers the quota once its program runs.
"""

MAX_PIDS = 4096
"""The limit on a container's processes and threads, so that a fork bomb cannot take down the node.
"""

BURSTABLE_OOM_SCORE = 500
"""The OOM score adjustment of a container that may use more memory than it reserved. If memory runs
out, the kernel kills builds (1000) first, then these, then other containers (0), and mill's own
processes (below 0) last.
"""

MAX_HOSTNAME_LENGTH = 64
"""HOST_NAME_MAX of Linux."""

_DEFAULT_PATH_ENV = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
INIT_PATH = "/dev/mill-init"
"""The mount path of the init program in a container. It is in /dev, where no image has files."""

_MASKED_PATHS = (
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
    # Per-CPU thermal data is a side channel into other containers' computations.
    *map(str, sorted(Path("/sys/devices/system/cpu").glob("cpu[0-9]*/thermal_throttle"))),
)
_READ_ONLY_PATHS = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")


class BindMount(msgspec.Struct, frozen=True):
    """A host file or directory mounted at `target` in the container. If `new` is set, a missing
    source is created from the image's content at `target`. `foreign`: the source belongs to the
    host's admin, so mill changes nothing in it.
    """

    source: str
    target: str
    read_only: bool = True
    new: bool = False
    foreign: bool = False
    overlay_on: str = ""
    """An empty directory, to mount the source as a read-only overlay on it instead. The sockets and
    pipes in a bind mount reach the host even if it is read-only; those in an overlay do not.
    """


class TmpfsMount(msgspec.Struct, frozen=True):
    """An in-memory directory, which counts towards the container's memory limit."""

    target: str
    size_bytes: int


class MountedFile(msgspec.Struct, frozen=True):
    """A file stored at `source` on the host and mounted at `target` in the container. `owner` has
    the format of a container's `user`; "" means the container's user.
    """

    source: str
    target: str
    data: bytes
    mode: int = 0o444
    owner: str = ""


class ContainerUser(msgspec.Struct, frozen=True):
    """The numeric user and group ids that a process runs as."""

    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()

    def with_groups(self, group_ids: Iterable[int]) -> ContainerUser:
        """Return this user with further supplementary groups."""
        return ContainerUser(self.uid, self.gid, tuple(sorted({*self.groups, *group_ids})))


class ContainerSpec(ContainerSettings, frozen=True, kw_only=True):
    """The complete description of a container that the agent wants to run.

    `entrypoint` and `command` replace the image's unless they are None. `env` holds `KEY=VALUE`
    pairs that override the image's. `user` is 'UID', 'UID:GID' or a name in the image; None means
    the image's user.

    `cpu_milli` is the CPU share under contention. `cpu_max_milli` and `memory_bytes` are limits; 0
    means unlimited. `cgroup` is the full path, such as /mill-ab12/web-k3x9q1. `netns` is the path
    of a network namespace; without it, the container gets a new, empty one. A higher
    `memory_max_bytes` replaces `memory_bytes` as the limit.

    `stdin`, `stdout` and `stderr` are FIFO paths. With `stdin` and no `stderr`, the container has a
    terminal. `scratch` lists ephemeral directories, which are always writable and need not exist in
    the image. `init` is a host program that runs as PID 1, with the container's program as its
    child. `leaves` preserves the data in the image's unmounted volumes after removal.

    `confined` restricts system calls to those in `build_seccomp_profile`.
    """

    id: str
    image: PulledImage
    cgroup: str
    stdout: str
    stderr: str
    entrypoint: tuple[str, ...] | None = None
    command: tuple[str, ...] | None = None
    env: tuple[str, ...] = ()
    user: str | None = None
    workdir: str | None = None
    hostname: str = ""
    read_only: bool = False
    tmpfs: tuple[TmpfsMount, ...] = ()
    binds: tuple[BindMount, ...] = ()
    cpu_milli: int = 0
    cpu_max_milli: int = 0
    memory_bytes: int = 0
    netns: str = ""
    labels: dict[str, str] = {}  # noqa: RUF012  # copied for each instance
    stdin: str = ""
    scratch: tuple[str, ...] = ()
    files: tuple[MountedFile, ...] = ()
    init: str = ""
    leaves: bool = False
    is_disposable: bool = False
    yields_memory: bool = False
    """Start with the highest OOM score. The OCI spec keeps the usual score, for restarts."""
    confined: bool = True


def resolve_container_argv(
    image: ImageConfig, entrypoint: tuple[str, ...] | None, command: tuple[str, ...] | None
) -> tuple[str, ...]:
    """Return the container's argv. An explicit `entrypoint` overrides the image's Cmd as well as
    its Entrypoint.
    """
    if entrypoint is not None:
        args = entrypoint + (command or ())
    else:
        args = image.entrypoint + (image.cmd if command is None else command)
    if not args:
        hint = "set command or entrypoint"
        raise Unprocessable(
            "no command to run: the image has no ENTRYPOINT or CMD", at="command", hint=hint
        )
    return args


def merge_container_env(image: ImageConfig, env: tuple[str, ...], hostname: str) -> tuple[str, ...]:
    """Merge `env` over the image's environment and the defaults for PATH and HOSTNAME, with each
    name once.
    """
    merged: dict[str, str] = {}
    for pair in (_DEFAULT_PATH_ENV, f"HOSTNAME={hostname}", *image.env, *env):
        name, equals, _ = pair.partition("=")
        merged.pop(name, None)
        if name and equals:  # a name without `=` unsets the variable
            merged[name] = pair
    return tuple(merged.values())


def build_runtime_spec(
    spec: ContainerSpec,
    user: ContainerUser,
    inherited: InheritedProcessLimits,
    nodes: tuple[DeviceNode, ...] = (),
    *,
    cgroup_v2: bool,
    apparmor: str = "",
) -> dict[str, Any]:
    """Return the OCI runtime specification for `spec`, given its resolved user and devices and the
    host's cgroup version.

    `apparmor` is the name of a loaded AppArmor profile, or "".
    """
    binds = (*spec.binds, *([BindMount(spec.init, INIT_PATH)] if spec.init else []))
    user_mounts = _sort_parents_first([*_tmpfs_mounts(spec.tmpfs), *_bind_mounts(binds)])
    resources = _build_resources(spec, cgroup_v2=cgroup_v2)
    linux: dict[str, Any] = {
        "namespaces": _build_namespaces(spec.netns, cgroup_v2=cgroup_v2),
        "cgroupsPath": spec.cgroup,
        "resources": resources | {"devices": build_device_rules(nodes, privileged=spec.privileged)},
        "devices": build_device_entries(nodes),
        "maskedPaths": [] if spec.privileged else list(_MASKED_PATHS),
        "readonlyPaths": [] if spec.privileged else list(_READ_ONLY_PATHS),
    }
    if spec.netns:
        # Ports below 1024 need no protection in a private network namespace. Any user may ping, as
        # with Docker.
        linux["sysctl"] = {
            "net.ipv4.ip_unprivileged_port_start": "0",
            "net.ipv4.ping_group_range": "0 2147483647",
        }
    if spec.sysctls:
        linux.setdefault("sysctl", {}).update({item.name: item.value for item in spec.sysctls})
    process = _build_process(spec, user, inherited)
    if spec.confined and not spec.privileged:
        linux["seccomp"] = build_seccomp_profile(process["capabilities"]["bounding"])
    if apparmor and not spec.privileged:
        process["apparmorProfile"] = apparmor
    return {
        "ociVersion": "1.0.2",
        "hostname": _hostname(spec),
        "process": process,
        "root": {"path": "rootfs", "readonly": spec.read_only},
        "mounts": [*_system_mounts(spec.shm_bytes, privileged=spec.privileged), *user_mounts],
        "linux": linux,
    }


def _hostname(spec: ContainerSpec) -> str:
    return (spec.hostname or spec.id)[:MAX_HOSTNAME_LENGTH]


def _build_process(
    spec: ContainerSpec, user: ContainerUser, inherited: InheritedProcessLimits
) -> dict[str, Any]:
    image = spec.image.config
    args = resolve_container_argv(image, spec.entrypoint, spec.command)
    return {
        "terminal": bool(spec.stdin) and not spec.stderr,
        "user": {"uid": user.uid, "gid": user.gid, "additionalGids": list(user.groups)},
        "args": [INIT_PATH, "--", *args] if spec.init else list(args),
        "env": list(merge_container_env(image, spec.env, _hostname(spec))),
        # Some builders omit the leading slash.
        "cwd": posixpath.join("/", image.workdir if spec.workdir is None else spec.workdir),
        "capabilities": build_capability_sets(
            spec.capabilities,
            spec.drop_capabilities,
            inherited.capabilities,
            root=user.uid == 0,
            privileged=spec.privileged,
        ),
        "noNewPrivileges": spec.no_new_privileges,
        "oomScoreAdj": _choose_oom_score(spec, inherited.oom_score),
        "rlimits": build_rlimits(spec.ulimits, inherited),
    }


def _choose_oom_score(spec: ContainerSpec, inherited_score: int) -> int:
    if spec.is_disposable:
        return DISPOSABLE_OOM_SCORE
    if spec.memory_max_bytes > spec.memory_bytes:
        return max(inherited_score, BURSTABLE_OOM_SCORE)
    return inherited_score


def _build_namespaces(netns: str, *, cgroup_v2: bool) -> list[dict[str, str]]:
    network = {"type": "network", "path": netns} if netns else {"type": "network"}
    kinds = ["pid", "ipc", "uts", "mount", *(["cgroup"] if cgroup_v2 else [])]
    return [*({"type": kind} for kind in kinds), network]


def cpu_quota_us(cpu_milli: int) -> int:
    """Return the CPU time that a container may use in each CPU_PERIOD_US."""
    return max(cpu_milli * CPU_PERIOD_US // 1000, MIN_CPU_QUOTA_US)


def _build_resources(spec: ContainerSpec, *, cgroup_v2: bool) -> dict[str, Any]:
    """Return the CPU shares and resource limits. runc translates them for cgroup v1 or v2."""
    resources: dict[str, Any] = {"pids": {"limit": MAX_PIDS}}
    if limit := max(spec.memory_bytes, spec.memory_max_bytes):
        # `swap` limits memory plus swap, so an equal value disables swap.
        resources["memory"] = {"limit": limit, "swap": limit}
    if spec.cpu_milli:
        resources["cpu"] = {"shares": max(spec.cpu_milli * 1024 // 1000, 2)}
        if cgroup_v2:
            # runc's own conversion of shares is a curve from 1.3.2 on, and coarse before that.
            resources["unified"] = {"cpu.weight": str(min(max(spec.cpu_milli // 10, 1), 10_000))}
    if spec.cpu_max_milli:
        resources.setdefault("cpu", {}).update(
            quota=max(cpu_quota_us(spec.cpu_max_milli), STARTUP_CPU_QUOTA_US), period=CPU_PERIOD_US
        )
    return resources


def _system_mounts(shm_bytes: int, *, privileged: bool) -> list[dict[str, Any]]:
    strict = ["nosuid", "noexec", "nodev"]
    kernel = "rw" if privileged else "ro"
    shm = [*strict, "mode=1777", f"size={shm_bytes}"]
    return [
        _build_mount("/proc", "proc", "proc", strict),
        _build_mount(
            "/dev", "tmpfs", "tmpfs", ["nosuid", "strictatime", "mode=755", "size=65536k"]
        ),
        _build_mount(
            "/dev/pts",
            "devpts",
            "devpts",
            ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
        ),
        _build_mount("/dev/shm", "tmpfs", "shm", shm),  # noqa: S108  # a path in the container
        _build_mount("/dev/mqueue", "mqueue", "mqueue", strict),
        _build_mount("/sys", "sysfs", "sysfs", [*strict, kernel]),
        # Runtimes with a garbage collector size themselves by the limits they find here.
        _build_mount("/sys/fs/cgroup", "cgroup", "cgroup", [*strict, "relatime", kernel]),
    ]


def _sort_parents_first(mounts: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort mounts so that a directory comes before the mounts inside it."""
    return sorted(mounts, key=lambda mount: mount["destination"].rstrip("/").count("/"))


def _tmpfs_mounts(mounts: tuple[TmpfsMount, ...]) -> list[dict[str, Any]]:
    return [
        _build_mount(
            mount.target,
            "tmpfs",
            "tmpfs",
            ["nosuid", "nodev", f"size={mount.size_bytes}", "mode=1777"],
        )
        for mount in mounts
    ]


def _bind_mounts(binds: tuple[BindMount, ...]) -> list[dict[str, Any]]:
    return list(map(_build_bind_mount, binds))


def _build_bind_mount(bind: BindMount) -> dict[str, Any]:
    if not bind.overlay_on:
        return _build_mount(bind.target, "bind", bind.source, _bind_options(bind))
    layers = (re.sub(r"[\\:,]", r"\\\g<0>", path) for path in (bind.source, bind.overlay_on))
    options = ["ro", "nosuid", "nodev", f"lowerdir={':'.join(layers)}"]
    return _build_mount(bind.target, "overlay", "overlay", options)


def _bind_options(bind: BindMount) -> list[str]:
    if bind.foreign:
        # Not recursive: these options would not apply to the file systems mounted below the source.
        return ["bind", "private", "nosuid", "nodev", "ro" if bind.read_only else "rw"]
    # `exec` overrides the source file system's options: Debian mounts /run with noexec.
    return ["rbind", "ro", "exec"] if bind.read_only else ["rbind", "rw"]


def _build_mount(target: str, kind: str, source: str, options: list[str]) -> dict[str, Any]:
    return {"destination": target, "type": kind, "source": source, "options": options}


# -- capabilities, limits, devices -----------------------------------------------------------------

_STANDARD_DEV_ENTRIES = frozenset(
    {
        "console",
        "fd",
        "full",
        "mqueue",
        "null",
        "ptmx",
        "pts",
        "random",
        "shm",
        "stderr",
        "stdin",
        "stdout",
        "tty",
        "urandom",
        "zero",
    }
)
"""The entries in /dev that every container gets from the runtime."""
_MAX_DEVICE_NODES = 1_000
NR_OPEN_PATH = Path("/proc/sys/fs/nr_open")
_RLIM_INFINITY = 2**64 - 1


class DeviceNode(msgspec.Struct, frozen=True):
    """A device node to create in a container. `kind` is `c` (character) or `b` (block)."""

    target: str
    kind: str
    major: int
    minor: int
    mode: int
    uid: int
    gid: int
    access: str


def build_capability_sets(
    add: Iterable[str],
    drop: Iterable[str],
    available: Iterable[str],
    *,
    root: bool,
    privileged: bool,
) -> dict[str, list[str]]:
    """Compute a process's capability sets from the added and dropped capabilities, as Docker does.
    `available` are those that this host can grant.

    Non-root users gain capabilities only by executing programs such as sudo or ping, up to the
    bounding set. Capabilities added by name are also granted to them directly, unlike in Docker,
    where adding them has no effect.
    """
    added = set(add)
    dropped = set(drop)
    available_set = set(available)
    explicit = added & set(CAPABILITIES)
    defaults = (
        available_set
        if ALL_CAPABILITIES in added
        else set()
        if ALL_CAPABILITIES in dropped
        else set(DEFAULT_CAPABILITIES)
    )
    bounding = available_set if privileged else defaults - dropped | explicit
    effective = bounding if root else explicit
    sets = {"bounding": bounding, "effective": effective, "permitted": effective}
    if explicit and not root:
        sets |= {"inheritable": explicit, "ambient": explicit}
    return {kind: [f"CAP_{name}" for name in sorted(names)] for kind, names in sets.items()}


def build_rlimits(
    ulimits: Iterable[Ulimit], inherited: InheritedProcessLimits
) -> list[dict[str, Any]]:
    """Return the setrlimit(2) limits for the OCI spec. The open files limit is always included."""
    limits = {"nofile": (inherited.files_soft, inherited.files_hard)}
    limits |= {ulimit.name: (ulimit.soft, ulimit.hard) for ulimit in ulimits}
    return [
        {
            "type": f"RLIMIT_{name.upper()}",
            "soft": soft % (_RLIM_INFINITY + 1),
            "hard": hard % (_RLIM_INFINITY + 1),
        }
        for name, (soft, hard) in sorted(limits.items())
    ]


def resolve_ulimits(
    ulimits: Iterable[Ulimit], inherited: InheritedProcessLimits
) -> tuple[Ulimit, ...]:
    """Return the ulimits with an unlimited `nofile` replaced by this machine's maximum.

    Raises `ContainerRuntimeError` if `nofile` exceeds that maximum.
    """
    max_files = int(NR_OPEN_PATH.read_text())
    if "SYS_RESOURCE" not in inherited.capabilities:  # the daemon's hard limit cannot be raised
        max_files = min(max_files, inherited.files_hard)
    resolved = []
    for ulimit in ulimits:
        if ulimit.name == "nofile":
            if ulimit.hard > max_files:
                raise ContainerRuntimeError(
                    f"nofile = {ulimit.hard} exceeds this machine's limit of {max_files} open "
                    "files",
                    at="ulimits",
                    hint="lower the value, or raise the limit on the node: sysctl fs.nr_open",
                )
            soft, hard = (max_files if limit < 0 else limit for limit in (ulimit.soft, ulimit.hard))
            resolved.append(Ulimit("nofile", soft, hard))
        else:
            resolved.append(ulimit)
    return tuple(resolved)


def find_device_nodes(requested: Iterable[Device], *, privileged: bool) -> tuple[DeviceNode, ...]:
    """Look up the requested devices on this machine, expanding directories into their device nodes.

    Raises `ContainerRuntimeError` if a device is missing, since another machine may have it.
    """
    nodes_by_target: dict[str, DeviceNode] = {}
    if privileged:
        nodes_by_target = {node.target: node for node in _walk_devices(Path("/dev"), "/dev", "rwm")}
    for device in requested:
        path = Path(device.path)
        nodes = list(_walk_devices(path, device.target, device.access))
        if not nodes:
            problem = (
                "contains no device files"
                if path.is_dir()
                else ("is not a device file")
                if path.exists()
                else "does not exist"
            )
            raise ContainerRuntimeError(
                f"the device {device.path} {problem} on this machine",
                at="devices",
                hint="load its driver, or choose an existing device: ls /dev",
            )
        nodes_by_target |= {node.target: node for node in nodes}
    return tuple(nodes_by_target[target] for target in sorted(nodes_by_target)[:_MAX_DEVICE_NODES])


def _walk_devices(path: Path, target: str, access: str) -> Iterator[DeviceNode]:
    try:
        status = path.stat()
        if stat.S_ISDIR(status.st_mode):
            for name in sorted(os.listdir(path)):
                if path != Path("/dev") or name not in _STANDARD_DEV_ENTRIES:
                    yield from _walk_devices(path / name, f"{target}/{name}", access)
        elif stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode):
            kind = "c" if stat.S_ISCHR(status.st_mode) else "b"
            yield DeviceNode(
                target,
                kind,
                os.major(status.st_rdev),
                os.minor(status.st_rdev),
                stat.S_IMODE(status.st_mode),
                status.st_uid,
                status.st_gid,
                access,
            )
    except OSError:
        return  # a dangling symlink, or a device that was just unplugged


def build_device_entries(nodes: Iterable[DeviceNode]) -> list[dict[str, Any]]:
    """Return the OCI entries that create the device nodes in the container's /dev."""
    return [
        {
            "path": node.target,
            "type": node.kind,
            "major": node.major,
            "minor": node.minor,
            "fileMode": node.mode,
            "uid": node.uid,
            "gid": node.gid,
        }
        for node in nodes
    ]


def build_device_rules(nodes: Iterable[DeviceNode], *, privileged: bool) -> list[dict[str, Any]]:
    """Return the cgroup rules for a container's device access. runc adds null, zero, tty and
    similar devices.
    """
    if privileged:
        return [{"allow": True, "access": "rwm"}]
    return [
        {"allow": False, "access": "rwm"},
        *(
            {
                "allow": True,
                "type": node.kind,
                "major": node.major,
                "minor": node.minor,
                "access": node.access,
            }
            for node in nodes
        ),
    ]


# seccomp
#
# A container may make exactly the system calls that Docker allows. Pure.
#
# An attacker who compromises a program targets the kernel next. Most kernel vulnerabilities have
# been in features that services do not need: namespaces, mounts, keyrings and io_uring. The rules
# come from Docker's profile (github.com/moby/profiles, seccomp/v0.2.3, shared by containerd's
# contrib/seccomp), in the format of `linux.seccomp` in the OCI runtime specification.

_ALLOWED_SYSCALLS = """
    accept accept4 access adjtimex alarm bind brk cachestat capget capset chdir chmod chown chown32
    clock_adjtime clock_adjtime64 clock_getres clock_getres_time64 clock_gettime clock_gettime64
    clock_nanosleep clock_nanosleep_time64 close close_range connect copy_file_range creat dup dup2
    dup3 epoll_create epoll_create1 epoll_ctl epoll_ctl_old epoll_pwait epoll_pwait2 epoll_wait
    epoll_wait_old eventfd eventfd2 execve execveat exit exit_group faccessat faccessat2 fadvise64
    fadvise64_64 fallocate fanotify_mark fchdir fchmod fchmodat fchmodat2 fchown fchown32 fchownat
    fcntl fcntl64 fdatasync fgetxattr flistxattr flock fork fremovexattr fsetxattr fstat fstat64
    fstatat64 fstatfs fstatfs64 fsync ftruncate ftruncate64 futex futex_requeue futex_time64
    futex_wait futex_waitv futex_wake futimesat get_robust_list get_thread_area getcpu getcwd
    getdents getdents64 getegid getegid32 geteuid geteuid32 getgid getgid32 getgroups getgroups32
    getitimer getpeername getpgid getpgrp getpid getppid getpriority getrandom getresgid
    getresgid32 getresuid getresuid32 getrlimit getrusage getsid getsockname getsockopt gettid
    gettimeofday getuid getuid32 getxattr getxattrat inotify_add_watch inotify_init inotify_init1
    inotify_rm_watch io_cancel io_destroy io_getevents io_pgetevents io_pgetevents_time64 io_setup
    io_submit ioctl ioprio_get ioprio_set ipc kill landlock_add_rule landlock_create_ruleset
    landlock_restrict_self lchown lchown32 lgetxattr link linkat listen listmount listxattr
    listxattrat llistxattr _llseek lremovexattr lseek lsetxattr lstat lstat64 madvise
    map_shadow_stack membarrier memfd_create memfd_secret mincore mkdir mkdirat mknod mknodat mlock
    mlock2 mlockall mmap mmap2 mprotect mq_getsetattr mq_notify mq_open mq_timedreceive
    mq_timedreceive_time64 mq_timedsend mq_timedsend_time64 mq_unlink mremap mseal msgctl msgget
    msgrcv msgsnd msync munlock munlockall munmap name_to_handle_at nanosleep newfstatat _newselect
    open openat openat2 pause pidfd_open pidfd_send_signal pipe pipe2 pkey_alloc pkey_free
    pkey_mprotect poll ppoll ppoll_time64 prctl pread64 preadv preadv2 prlimit64 process_mrelease
    pselect6 pselect6_time64 pwrite64 pwritev pwritev2 read readahead readlink readlinkat readv
    recv recvfrom recvmmsg recvmmsg_time64 recvmsg remap_file_pages removexattr removexattrat
    rename renameat renameat2 restart_syscall rmdir rseq rt_sigaction rt_sigpending rt_sigprocmask
    rt_sigqueueinfo rt_sigreturn rt_sigsuspend rt_sigtimedwait rt_sigtimedwait_time64
    rt_tgsigqueueinfo sched_get_priority_max sched_get_priority_min sched_getaffinity sched_getattr
    sched_getparam sched_getscheduler sched_rr_get_interval sched_rr_get_interval_time64
    sched_setaffinity sched_setattr sched_setparam sched_setscheduler sched_yield seccomp select
    semctl semget semop semtimedop semtimedop_time64 send sendfile sendfile64 sendmmsg sendmsg
    sendto set_robust_list set_thread_area set_tid_address setfsgid setfsgid32 setfsuid setfsuid32
    setgid setgid32 setgroups setgroups32 setitimer setpgid setpriority setregid setregid32
    setresgid setresgid32 setresuid setresuid32 setreuid setreuid32 setrlimit setsid setsockopt
    setuid setuid32 setxattr setxattrat shmat shmctl shmdt shmget shutdown sigaltstack signalfd
    signalfd4 sigprocmask sigreturn socketcall socketpair splice stat stat64 statfs statfs64
    statmount statx symlink symlinkat sync sync_file_range syncfs sysinfo tee tgkill time
    timer_create timer_delete timer_getoverrun timer_gettime timer_gettime64 timer_settime
    timer_settime64 timerfd_create timerfd_gettime timerfd_gettime64 timerfd_settime
    timerfd_settime64 times tkill truncate truncate64 ugetrlimit umask uname unlink unlinkat
    uretprobe utime utimensat utimensat_time64 utimes vfork vmsplice wait4 waitid waitpid write
    writev
"""
"""The system calls that are always allowed, including some that only newer kernels have. runc skips
names that its libseccomp does not know, and returns ENOSYS for newer calls so that programs fall
back.
"""

_SYSCALLS_BY_CAPABILITY = {
    "BPF": "bpf",
    "DAC_READ_SEARCH": "open_by_handle_at",
    "PERFMON": "perf_event_open",
    "SYS_ADMIN": """bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie
        lsm_get_self_attr lsm_list_modules lsm_set_self_attr mount mount_setattr move_mount
        open_tree perf_event_open quotactl quotactl_fd setdomainname sethostname setns syslog
        umount umount2 unshare""",
    "SYS_BOOT": "reboot",
    "SYS_CHROOT": "chroot",
    "SYS_MODULE": "delete_module finit_module init_module",
    "SYS_NICE": "get_mempolicy mbind set_mempolicy set_mempolicy_home_node",
    "SYS_PACCT": "acct",
    "SYS_PTRACE": "kcmp pidfd_getfd process_madvise",
    "SYS_RAWIO": "ioperm iopl",
    "SYS_TIME": "clock_settime clock_settime64 settimeofday stime",
    "SYS_TTY_CONFIG": "vhangup",
    "SYSLOG": "syslog",
}
"""The additional system calls that each capability needs to be useful."""

_TRACING_SYSCALLS = ("process_vm_readv", "process_vm_writev", "ptrace")
"""Safe since Linux 4.8, where a traced process can no longer use them to escape its filter."""
_TRACING_MIN_KERNEL = (4, 8)

_ARCHITECTURES = {
    "x86_64": (("X86_64", "X86", "X32"), ("arch_prctl", "modify_ldt")),
    "aarch64": (
        ("AARCH64", "ARM"),
        (
            "arm_fadvise64_64",
            "arm_sync_file_range",
            "breakpoint",
            "cacheflush",
            "set_tls",
            "sync_file_range2",
        ),
    ),
}
"""For each kernel machine name: the architectures that it can run, and its architecture-specific
system calls.
"""

_CLONE_NAMESPACE_FLAGS = 0x7E02_0000
"""The clone(2) flags that create a namespace: CLONE_NEWNS, _NEWCGROUP, _NEWUTS, _NEWIPC, _NEWUSER,
_NEWPID and _NEWNET.
"""
_AF_ALG, _AF_VSOCK = 38, 40
"""The socket families for the kernel's crypto API and for a virtual machine's hypervisor."""
_PERSONALITIES = (0x0, 0x8, 0x2_0000, 0x2_0008, 0xFFFF_FFFF)
"""The allowed personality(2) values: PER_LINUX, PER_LINUX32, UNAME26, the last two combined, and
the query.
"""


def build_seccomp_profile(
    bounding: Collection[str], machine: str = platform.machine(), kernel: str = platform.release()
) -> dict[str, Any]:
    """Return the seccomp profile for a container with this capability bounding set, on the given
    architecture and kernel.
    """
    capability_syscalls = {
        name
        for capability, names in _SYSCALLS_BY_CAPABILITY.items()
        if f"CAP_{capability}" in bounding
        for name in names.split()
    }
    architectures, arch_syscalls = _ARCHITECTURES.get(machine, ((), ()))
    tracing_syscalls = (
        _TRACING_SYSCALLS
        if _parse_kernel_version(kernel) >= _TRACING_MIN_KERNEL or "CAP_SYS_PTRACE" in bounding
        else ()
    )
    rules = [
        _build_allow_rule(
            {*_ALLOWED_SYSCALLS.split(), *arch_syscalls, *tracing_syscalls, *capability_syscalls}
        ),
        *(
            _build_allow_rule(["socket"], 0, family, comparison)
            for family, comparison in ((_AF_ALG, "LT"), (_AF_ALG + 1, "EQ"), (_AF_VSOCK, "GT"))
        ),
        *(
            _build_allow_rule(["personality"], 0, personality, "EQ")
            for personality in _PERSONALITIES
        ),
    ]
    if "clone" not in capability_syscalls:
        rules.append(_build_allow_rule(["clone"], 0, _CLONE_NAMESPACE_FLAGS, "MASKED_EQ"))
        # Filters cannot read clone3's flags, which are in memory. ENOSYS makes callers use clone.
        rules.append({"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": errno.ENOSYS})
    return {
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": errno.EPERM,
        "architectures": [f"SCMP_ARCH_{architecture}" for architecture in architectures],
        "syscalls": rules,
    }


def _build_allow_rule(
    names: Iterable[str], index: int = 0, value: int = 0, comparison: str = ""
) -> dict[str, Any]:
    """Return a seccomp rule that allows the named calls, optionally only if argument `index`
    matches `value`. With MASKED_EQ, none of the bits in `value` may be set.
    """
    args = (
        [{"index": index, "value": value, "valueTwo": 0, "op": f"SCMP_CMP_{comparison}"}]
        if comparison
        else []
    )
    return {"names": sorted(names), "action": "SCMP_ACT_ALLOW", "args": args}


def _parse_kernel_version(kernel: str) -> tuple[int, ...]:
    """Return the major and minor version of a kernel release such as `6.1.0-31-amd64`."""
    return tuple(int(part) for part in kernel.partition("-")[0].split(".")[:2] if part.isdecimal())
