"""Network namespaces, wrappers for iproute2, and the names and addresses of a node's network.

Namespaces are mounted in `/run/netns`, as iproute2 does, so `ip -n NAME` and `ip netns` work on
them. A namespace is a property of the thread, so a short-lived thread enters it, or the thread
returns immediately.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ctypes
import errno
import fcntl
import hashlib
import ipaddress
import os
import re
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from reconciler.errors import MillError
from reconciler.net.addresses import ClusterAddressPlan

NETNS_DIR = Path("/run/netns")

_MS_BIND = 4096
_MS_REC = 16384
_MS_SHARED = 1 << 20
_MNT_DETACH = 2

_libc = ctypes.CDLL(None, use_errno=True)


class NetworkSetupError(MillError):
    """A network setup step failed. `at` names the namespace or path."""

    problem_type = "network-failed"


def namespace_path(name: str) -> Path:
    """Return the path of the network namespace `name`."""
    return NETNS_DIR / name


def create_namespace(name: str) -> bool:
    """Create the network namespace `name`, with loopback still down. Return False if it exists.
    Blocks for a few milliseconds.
    """
    _ensure_netns_dir()
    path = namespace_path(name)
    with _lock_netns_dir():
        if is_namespace(path):
            return False
        path.touch()  # a crash or reboot may have left the file without its mount
        try:
            _run_in_new_thread(lambda: _mount_new_namespace(path))
        except BaseException:
            path.unlink(missing_ok=True)
            raise
    return True


def remove_namespace(path: Path) -> bool:
    """Unmount and delete a namespace file. Return False if it did not exist. The namespace lives on
    while it is in use.
    """
    if not os.path.lexists(path):
        return False
    with _lock_netns_dir() if path.parent == NETNS_DIR else contextlib.nullcontext():
        while _libc.umount2(os.fsencode(path), _MNT_DETACH) == 0:
            pass  # a path may be mounted over more than once
        path.unlink(missing_ok=True)
    return True


def is_namespace(path: Path) -> bool:
    """Return True if `path` is a mounted namespace, rather than an empty file or missing."""
    try:
        return path.stat().st_dev == Path("/proc/self/ns/net").stat().st_dev
    except FileNotFoundError:
        return False


def bind_mount_current_namespace(path: Path) -> None:
    """Bind-mount the calling process's network namespace at `path`. Idempotent."""
    current = Path("/proc/self/ns/net")
    if is_namespace(path):
        if path.stat().st_ino == current.stat().st_ino:
            return
        remove_namespace(path)
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    path.touch()
    _mount(str(current), path, _MS_BIND)


def run_in_namespace[T](path: Path, work: Callable[[], T]) -> T:
    """Run `work` in a short-lived thread inside the namespace at `path`, and return its result.
    Blocks.
    """

    def enter_and_work() -> T:
        _enter_namespace(path)
        return work()

    return _run_in_new_thread(enter_and_work)


def create_socket_in_namespace(
    netns_path: str, family: int, kind: int, protocol: int = 0
) -> socket.socket:
    """Create a socket in the namespace at `netns_path`, for use from any thread.

    The calling thread enters the namespace and returns, which is much cheaper than a new thread.
    Do not call this in a node's main thread: `/proc/self/net` shows that thread's namespace to all
    others. Raises `NetworkSetupError` if the namespace does not exist or cannot be entered.
    """
    return create_sockets_in_namespace(netns_path, 1, family, kind, protocol)[0]


def create_sockets_in_namespace(
    netns_path: str, count: int, family: int, kind: int, protocol: int = 0
) -> list[socket.socket]:
    """Create `count` sockets like `create_socket_in_namespace`, or none if that fails."""

    def create() -> list[socket.socket]:
        sockets: list[socket.socket] = []
        try:
            while len(sockets) < count:
                sockets.append(socket.socket(family, kind, protocol))
        except OSError:
            for sock in sockets:
                sock.close()
            raise
        return sockets

    path = Path(netns_path)
    origin = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        try:
            os.setns(origin, os.CLONE_NEWNET)
        except OSError:  # the thread would have no permission to return
            return run_in_namespace(path, create)
        try:
            _enter_namespace(path)
            return create()
        finally:
            with _explain_failure("cannot leave the network namespace", path):
                os.setns(origin, os.CLONE_NEWNET)
    finally:
        os.close(origin)


def read_sysctl(name: str, setting: str) -> int | None:
    """Return a numeric sysctl (`net/ipv4/...`) of a namespace, or None if this kernel lacks it."""
    try:
        return int(run_in_namespace(namespace_path(name), (Path("/proc/sys") / setting).read_text))
    except FileNotFoundError:
        return None


def write_sysctl(name: str, setting: str, value: int) -> None:
    """Set the sysctl `setting` (`net/ipv4/...`) in a namespace. Does nothing if this kernel lacks
    the setting.
    """
    file = Path("/proc/sys") / setting  # /proc/sys/net shows the calling thread's namespace

    def write() -> None:
        with contextlib.suppress(FileNotFoundError):
            file.write_text(str(value))

    run_in_namespace(namespace_path(name), write)


def _ensure_netns_dir() -> None:
    """Make `/run/netns` a shared mount, exactly as `ip netns add` does on first use.

    If it were a plain directory, a later `ip netns add` would mount over it, and each namespace in
    it would be mounted twice and could never be removed.
    """
    NETNS_DIR.mkdir(exist_ok=True, mode=0o755)
    netns_dir = os.fsencode(NETNS_DIR)
    with _lock_netns_dir():
        if _libc.mount(b"", netns_dir, b"none", _MS_SHARED | _MS_REC, None) == 0:
            return
        _mount(str(NETNS_DIR), NETNS_DIR, _MS_BIND | _MS_REC)
        _mount("", NETNS_DIR, _MS_SHARED | _MS_REC)


@contextlib.contextmanager
def _lock_netns_dir() -> Iterator[None]:
    """Hold the cross-process lock for creating and removing namespaces. iproute2 takes the same
    lock.
    """
    dir_fd = os.open(NETNS_DIR, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(dir_fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(dir_fd)


def _mount_new_namespace(path: Path) -> None:
    with _explain_failure("cannot create a network namespace", path):
        os.unshare(os.CLONE_NEWNET)
    _mount("/proc/thread-self/ns/net", path, _MS_BIND)


def _mount(source: str, target: Path, flags: int) -> None:
    if _libc.mount(os.fsencode(source), os.fsencode(target), b"none", flags, None):
        raise _error_from_errno("cannot mount", target)


def _enter_namespace(path: Path) -> None:
    with _explain_failure("cannot open the network namespace", path):
        namespace = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        with _explain_failure("cannot enter the network namespace", path):
            os.setns(namespace, os.CLONE_NEWNET)
    finally:
        os.close(namespace)


@contextlib.contextmanager
def _explain_failure(failure: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise _error_from_errno(failure, path, error.errno) from error


def _error_from_errno(failure: str, path: Path, code: int | None = None) -> NetworkSetupError:
    code = code or ctypes.get_errno()
    hint = "run as root with CAP_SYS_ADMIN" if code in (errno.EPERM, errno.EACCES) else ""
    return NetworkSetupError(f"{failure}: {os.strerror(code)}", at=str(path), hint=hint)


def _run_in_new_thread[T](work: Callable[[], T]) -> T:
    with ThreadPoolExecutor(1, thread_name_prefix="netns") as thread:
        return thread.submit(work).result()


# -- running iproute2 and nftables commands with a timeout -----------------------------------------

COMMAND_TIMEOUT_S = 20.0  # `ip` takes milliseconds, unless a kernel lock is stuck
IPV6_PROC_PATH = Path("/proc/net/if_inet6")
"""Exists in every namespace, unless the kernel lacks IPv6 or was booted with `ipv6.disable=1`."""
_NO_IPV6_ADDRESS_OPTION = " addrgenmode none"


class DeviceMissingError(NetworkSetupError):
    """An `ip` command referred to a device that does not exist."""

    problem_type = "device-missing"


async def run_ip_commands(name: str | None, *lines: str) -> None:
    """Run `ip` commands as one batch, in the namespace `name` or, for None, the current one.

    Adding a link or a rule, or appending a route, is not an error if it exists. Raises
    `DeviceMissingError` or `NetworkSetupError`.
    """
    await run_iproute2_batch("ip", name, *_strip_unsupported_options(lines))


def build_address_commands(link: str, address: str, network: str) -> tuple[str, ...]:
    """Return the `ip` commands that give a link an address, and a route to `network`: the address's
    subnet, or the address at the link's other end.

    The kernel adds an address's routes only if the address is new, so a repair must name them.
    """
    if "/" in network:
        assignment = f"{address}/{network.partition('/')[2]}"
    else:
        assignment = f"{address} peer {network}/32"
    return (
        f"addr replace {assignment} dev {link}",
        f"route append local {address} dev {link} proto kernel src {address}",
        f"route replace {network} dev {link} proto kernel src {address}",
    )


def _strip_unsupported_options(lines: tuple[str, ...]) -> tuple[str, ...]:
    """Remove the IPv6 link option if the kernel lacks IPv6, because it would reject the whole
    command.
    """
    if IPV6_PROC_PATH.exists():
        return lines
    return tuple(line.replace(_NO_IPV6_ADDRESS_OPTION, "") for line in lines)


async def run_iproute2_batch(program: str, name: str | None, *lines: str) -> None:
    """Run several commands of an iproute2 program, such as `ip` or `bridge`, as one batch.

    They run in the network namespace `name` or, for None, the current one.
    """
    if lines:
        await run_network_command(
            program, *_namespace_args(name), "-force", "-batch", "-", lines=lines
        )


async def query_iproute2_json[Row](
    row_type: type[Row], program: str, name: str | None, *args: str
) -> list[Row]:
    """Run `ip` or `bridge` and decode its JSON rows. The fields of `row_type` need defaults,
    because a row can be `{}`.
    """
    output = await run_network_command(program, *_namespace_args(name), "-details", "-json", *args)
    # mypy does not accept a variable as a type argument.
    return msgspec.json.decode(output or "[]", type=list[row_type])  # type: ignore[valid-type]


class _LinkMtuRow(msgspec.Struct, frozen=True):
    ifname: str = ""
    mtu: int = 0


async def list_link_mtus(name: str | None, *filters: str) -> dict[str, int]:
    """Return the MTU of each link in a namespace, by name.

    `filters` are passed to `ip link show`.
    """
    return {
        link.ifname: link.mtu
        for link in await query_iproute2_json(_LinkMtuRow, "ip", name, "link", "show", *filters)
        if link.ifname
    }


async def delete_link(name: str | None, link: str) -> None:
    """Delete a link if it exists."""
    try:
        await run_ip_commands(name, f"link del {link}")
    except DeviceMissingError:
        return


async def run_network_command(*command: str, lines: tuple[str, ...] = ()) -> str:
    """Run `command` with `lines` on stdin, and return its stdout. Raises `NetworkSetupError` if it
    fails or is not installed.
    """
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
    except FileNotFoundError as error:
        hint = "install the packages iproute2 and nftables"
        raise NetworkSetupError(
            f"executable {command[0]!r} not found in PATH", hint=hint
        ) from error
    try:
        async with asyncio.timeout(COMMAND_TIMEOUT_S):
            stdout, stderr = await process.communicate(
                "".join(f"{line}\n" for line in lines).encode()
            )
    except TimeoutError as error:
        process.kill()
        await process.wait()
        raise NetworkSetupError(
            f"cannot configure the container network: {command[0]} timed out", at=" ".join(command)
        ) from error
    if process.returncode:
        _raise_batch_errors(stderr.decode(errors="replace"), command, lines)
    return stdout.decode()


def _namespace_args(name: str | None) -> tuple[str, ...]:
    return () if name is None else ("-n", name)


def _raise_batch_errors(stderr: str, command: tuple[str, ...], lines: tuple[str, ...]) -> None:
    """Raise the first error in a command's stderr, ignoring additions that already exist.

    `ip -force -batch` reports each failure as reason lines followed by `Command failed -:N`.
    """
    at = command[2] if "-n" in command else " ".join(command)
    reasons: list[str] = []
    for stderr_line in stderr.splitlines():
        failure_match = re.match(r"Command failed -:(\d+)", stderr_line)
        if not failure_match:
            reasons.append(stderr_line)
            continue
        line = lines[int(failure_match[1]) - 1]
        is_addition = line.startswith(("link add ", "rule add ", "route append "))
        if not (is_addition and any("File exists" in reason for reason in reasons)):
            reason = "; ".join(reasons) or stderr_line
            error_type = DeviceMissingError if "Cannot find device" in reason else NetworkSetupError
            raise error_type(f"{command[0]} {line!r}: {reason}", at=at)
        reasons = []
    if reasons:
        raise NetworkSetupError("; ".join(reasons), at=at)


# -- names in a node's network (for addresses, see `addresses.py`) ---------------------------------

_TAG_RE = re.compile(r"[0-9a-z]{1,8}")
_ALLOC_ID_RE = re.compile(r"[A-Za-z0-9]+(?:[._-][A-Za-z0-9]+)*")


class DevClusterHubOverlay(msgspec.Struct, frozen=True):
    """The overlay for `mill dev`: all nodes are on one machine, connected by a bridge in a hub
    namespace.
    """


class TunnelOverlay(msgspec.Struct, frozen=True):
    """The overlay for one node per machine, connected by tunnels between the machines' addresses.

    `address` is an IPv4 address of this machine that peers send to. IPv6 is not supported.
    """

    address: str

    def __post_init__(self) -> None:
        ipaddress.IPv4Address(self.address)


class NodeNetworkLayout(msgspec.Struct, frozen=True):
    """The names and addresses of one node's network namespaces, interfaces and subnet.

    Every name contains `tag`: an 8-digit hex hash of the data directory, or `mill` for a machine's
    default directory. `node` is the node's name, for error messages. `number` is 1 to 253. `peers`
    are the other nodes' numbers, if they are known in advance (`mill dev`).
    """

    tag: str
    node: str
    number: int
    peers: tuple[int, ...] = msgspec.field(default=())
    overlay: DevClusterHubOverlay | TunnelOverlay = msgspec.field(default=DevClusterHubOverlay())
    addresses: ClusterAddressPlan = msgspec.field(default=ClusterAddressPlan())

    def __post_init__(self) -> None:
        if not _TAG_RE.fullmatch(self.tag):
            raise ValueError(
                f"invalid tag for network interface names {self.tag!r}: expected 1 to 8 characters "
                "of 0-9 and a-z"
            )
        for number in (self.number, *self.peers):
            check_node_number(number)

    @property
    def hub_netns(self) -> str:
        """Return the name of the namespace that connects the nodes on one machine."""
        return f"mill-{self.tag}-hub"

    @property
    def node_netns(self) -> str:
        """Return the name of the node's network namespace, as `ip -n` takes it."""
        return f"mill-{self.tag}-n{self.number}"

    @property
    def node_netns_path(self) -> str:
        """Return the path of the node's network namespace."""
        return f"{NETNS_DIR}/{self.node_netns}"

    @property
    def bridge_name(self) -> str:
        """Return the name of the Linux bridge interface to which the node's containers are
        attached.

        The bridge that connects the nodes of `mill dev` has the same name, in its own namespace.
        """
        return f"m{self.tag}br"

    @property
    def hub_veth_name(self) -> str:
        """Return the name of the veth interface that attaches this node to the bridge shared by
        `mill dev` nodes.
        """
        return f"m{self.tag}n{self.number}"

    @property
    def uplink_interface_name(self) -> str:
        """Return the name of the machine's end of its veth pair to the node's namespace. The other
        end is called `uplink`.
        """
        return f"m{self.tag}up"

    @property
    def nftables_table_name(self) -> str:
        """Return the name of mill's nftables table (family ip) in the machine's own namespace."""
        return f"mill-{self.tag}"

    @property
    def subnet(self) -> str:
        """Return the node's /24 subnet, from which its allocations get addresses."""
        return self.addresses.node_subnet(self.number)

    @property
    def gateway(self) -> str:
        """Return the bridge's address, which is the containers' default gateway."""
        return self.addresses.node_subnet_address(self.number, 1)

    @property
    def probe_address(self) -> str:
        """Return the source address of health checks: the subnet's first, which no client has."""
        return self.addresses.node_subnet_address(self.number, 0)

    @property
    def overlay_address(self) -> str:
        """Return the node's IP address in the network between nodes, through which peers route to
        it.
        """
        return self.addresses.overlay_address(self.number)

    @property
    def public_client_address(self) -> str:
        """Return the address from which the node forwards the outside clients of raw ports."""
        return self.addresses.public_client_address(self.number)

    @property
    def machine_address(self) -> str:
        """Return the source address of the machine's own traffic to containers on any node."""
        return self.addresses.machine_address(self.number)

    @property
    def container_netns_prefix(self) -> str:
        """Return the common name prefix of the node's container namespaces."""
        return f"mill-{self.tag}-c{self.number}-"

    def container_netns(self, alloc: str) -> str:
        """Return the name of an allocation's network namespace."""
        if not _ALLOC_ID_RE.fullmatch(alloc):
            raise ValueError(
                f"invalid allocation ID {alloc!r}: cannot be used as a network namespace name"
            )
        return f"{self.container_netns_prefix}{alloc}"

    def container_netns_path(self, alloc: str) -> str:
        """Return the path of an allocation's network namespace, for the container spec."""
        return str(namespace_path(self.container_netns(alloc)))

    def container_veth_name(self, alloc: str) -> str:
        """Return the name of the node's end of an allocation's veth pair. It uses a hash, because
        names are limited to 15 characters.
        """
        digest = base64.b32encode(hashlib.blake2b(alloc.encode()).digest()).decode()
        return f"v{self.tag}{digest[:6].lower()}"


def check_node_number(number: int) -> None:
    """Raise ValueError if a node number cannot be part of an address."""
    if not 1 <= number <= 253:
        raise ValueError(f"invalid node number {number}: expected 1 to 253")


def mac_from_ipv4(address: str) -> str:
    """Derive a stable, locally administered MAC address from an IPv4 address, so that a reused IP
    keeps its MAC.

    Otherwise neighbours would send to the old MAC until their ARP entries expire, and a bridge
    would change its MAC with every new port.
    """
    return "02:4d:" + ":".join(f"{octet:02x}" for octet in ipaddress.ip_address(address).packed)
