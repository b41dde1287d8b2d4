"""The decisions of `mill init --ssh`, `mill join --ssh` and `mill upgrade` that need no server."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest

from debian.archive import write_deb
from debian.build import ARCHITECTURES
from debian.repository import SUITES
from reconciler.api.types.rows import CpuUse, MemoryUse, NodeRow
from reconciler.cli.commands.upgrade import check_server, plan_upgrade
from reconciler.cli.settings import CliSettings
from reconciler.cli.ssh import packages, server
from reconciler.cli.ssh.connection import SshConnection, parse_destination
from reconciler.cli.ssh.packages import PackageProvider
from reconciler.cli.ssh.server import ServerFacts, check_system_is_supported
from reconciler.errors import Conflict, Malformed, MillError, NotFound
from reconciler.fsm.commands import RegisterNode
from reconciler.version import VERSION
from reconciler.versioned_structs import copy_shared_fields
from tests.api.cluster import TOKENS, ApiTestCluster
from tests.cli.conftest import CliRunner

OLD = "0.22.0"
BUILDER = """
import pathlib, shutil, sys
pathlib.Path(sys.argv[3]).parent.mkdir(parents=True, exist_ok=True)
shutil.copy("built.deb", sys.argv[3])
print(sys.argv[1], file=open({log!r}, "a"))
"""


@pytest.fixture
def ssh_calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace ssh with a program that records its arguments, and cannot connect."""
    program = tmp_path / "bin/ssh"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nprintf "%s\\n" "$@" >>{tmp_path}/calls\nexit 255\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{program.parent}:{os.environ['PATH']}")
    return tmp_path / "calls"


def write_package(path: Path, version: str = VERSION, architecture: str = "amd64") -> Path:
    control = path.with_suffix(".control")
    control.mkdir()
    text = f"Package: mill\nVersion: {version}\nArchitecture: {architecture}\n"
    (control / "control").write_text(text)
    write_deb(control, control, path)
    return path


def make_node(name: str, version: str = OLD, status: str = "ready") -> NodeRow:
    return NodeRow(
        id=name, name=name, status=status, voter=True, leader=name == "a", address="10.0.0.1:4400",
        cpu=CpuUse(1, 0, 0), memory=MemoryUse(1, 0), allocations=0, last_seen=None, version=version,
    )  # fmt: skip


def make_facts(**changes: object) -> ServerFacts:
    facts = ServerFacts(
        system="debian", release="12", architecture="amd64", has_systemd=True, memory_kib="1",
        package_status="installed", package_version=f"{OLD}+debian12", addresses="10.0.0.1 fd00::1",
        agent_program="/usr/lib/mill/bin/mill", agent_state="active", ca="CA",
        node_json='{"name": "a", "cluster": "mill-1"}', has_unfinished_init=False,
    )  # fmt: skip
    return msgspec.structs.replace(facts, **changes)


# -- destinations ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "destination"),
    [
        *((text, text) for text in ("web-1", "a.b@corp@10.0.0.1", "root@fd00::1", "ssh://a@b:22")),
        (" root@host\n", "root@host"),
        ("root@host:2222", "ssh://root@host:2222"),
        ("root@[fd00::1]", "ssh://root@[fd00::1]"),
    ],
)
def test_destination_is_accepted_as_people_write_it(text: str, destination: str) -> None:
    assert parse_destination(text) == destination


@pytest.mark.parametrize("command", ["init --ssh=", "join --ssh=", "upgrade --ssh=a="])
@pytest.mark.parametrize(
    "text", ["", "-oProxyCommand=id", "root@-p", "a; id", "a b", "`id`@a", "a$(id)", "a\nb", "a/b"]
)
def test_destination_that_could_be_an_option_or_code_never_reaches_ssh(
    offline: CliRunner, ssh_calls: Path, command: str, text: str
) -> None:
    name, option = command.split()
    result = offline(name, option + text)
    assert (result.code, "invalid SSH destination" in result.err) == (2, True)
    assert not ssh_calls.exists()


def test_failed_connection_builds_and_saves_nothing(offline: CliRunner, ssh_calls: Path) -> None:
    result = offline("init", "--ssh", "root@server")
    assert (result.code, "cannot log in to root@server" in result.err) == (3, True)
    assert "\n--\nroot@server\n" in ssh_calls.read_text()
    assert not list(Path.home().iterdir())


@pytest.mark.programs("ssh")
@pytest.mark.parametrize(
    ("config", "addresses"),
    [
        ("HostName 192.0.2.7", ["192.0.2.7"]),
        ("HostName 192.0.2.7\nProxyJump bastion", ["192.0.2.7"]),
        ("HostName inner\nProxyJump bastion", []),
        ("HostName 127.0.0.1\nPort 2222", []),
        ("HostName fd00::1", []),
    ],
)
def test_address_of_a_destination_follows_the_ssh_configuration(
    tmp_path: Path, request: pytest.FixtureRequest, config: str, addresses: list[str]
) -> None:
    script = f'#!/bin/sh\nexec {shutil.which("ssh")} -F {tmp_path}/config "$@"\n'
    request.getfixturevalue("ssh_calls")
    (tmp_path / "bin/ssh").write_text(script)
    (tmp_path / "config").write_text(f"Host web\n{config}\n")
    assert SshConnection("web", "").resolve_addresses() == addresses


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("init --email a@example.com", "--email requires --ssh"),
        ("init --ssh a --data /srv", "--data cannot be combined with --ssh"),
        ("init --ssh a --restore /mnt", "--restore cannot be combined with --ssh"),
        ("init --ssh a --public-ip example.com", "expected an IPv4 address"),
        ("join", "ADDR or --ssh DESTINATION is required"),
        ("join 127.0.0.1:1 --yes", "--yes requires --ssh"),
        ("join 127.0.0.1:1 --ssh a", "--ssh cannot be combined with ADDR"),
        ("upgrade --ssh root@a", "NODE=DESTINATION"),
    ],
)
def test_options_that_do_not_fit_are_a_usage_error(
    offline: CliRunner, ssh_calls: Path, monkeypatch: pytest.MonkeyPatch, line: str, message: str
) -> None:
    monkeypatch.setattr("platform.system", lambda: "Darwin")  # this machine must not become a node
    result = offline(*line.split())
    assert (result.code, message in result.err, ssh_calls.exists()) == (2, True, False)


# -- systems and packages --------------------------------------------------------------------------


def test_systems_of_the_apt_repository_and_later_ones_are_supported() -> None:
    assert server.ARCHITECTURES == ARCHITECTURES
    for entry in (*SUITES.values(), "debian:", "ubuntu:28.04"):
        system, release = entry.split(":")
        check_system_is_supported("a", make_facts(system=system, release=release))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"release": "11"}, "it runs debian 11"),
        ({"system": "ubuntu", "release": "23.10"}, "it runs ubuntu 23.10"),
        ({"system": "fedora", "release": "44", "architecture": ""}, "it runs fedora 44"),
        ({"architecture": "armhf"}, "armhf"),
        ({"has_systemd": False}, "systemd"),
    ],
)
def test_other_systems_are_refused(changes: dict[str, object], reason: str) -> None:
    with pytest.raises(Malformed, match=reason):
        check_system_is_supported("a", make_facts(**changes))


def test_given_packages_must_have_the_version_and_the_architecture(tmp_path: Path) -> None:
    def provide(architecture: str, *paths: Path) -> Path:
        provider = PackageProvider(CliSettings(), paths, VERSION, "the cluster")
        return provider.provide(architecture).path

    intel = write_package(tmp_path / "a.deb")
    arm = write_package(tmp_path / "b.deb", architecture="arm64")
    assert (provide("amd64", intel, arm), provide("arm64", intel, arm)) == (intel, arm)
    with pytest.raises(Malformed, match="architecture, arm64"):
        provide("arm64", intel)
    with pytest.raises(Conflict, match=f"has version {OLD}, but the cluster has {VERSION}"):
        provide("amd64", write_package(tmp_path / "old.deb", OLD))
    for data in (b"", b"<html>" * 100, intel.read_bytes()[:150]):
        arm.write_bytes(data)
        with pytest.raises(Malformed, match="not a Debian package of mill"):
            provide("amd64", arm)
    with pytest.raises(Conflict, match=f"the cluster has version {OLD}, but this client builds"):
        PackageProvider(CliSettings(), (), OLD, "the cluster").provide("amd64")


class InstalledClient:
    """A client in a virtual environment, and a source tree whose builder records its calls."""

    def __init__(self, directory: Path) -> None:
        self.site = directory / "site"
        self.tree = directory / "my tree"
        self.log = directory / "builds"
        (self.site / "mill-1.dist-info").mkdir(parents=True)
        (self.tree / "debian").mkdir(parents=True)
        (self.tree / "debian/__init__.py").touch()
        (self.tree / "debian/build.py").write_text(BUILDER.format(log=str(self.log)))
        write_package(self.tree / "built.deb")

    def record_origin(self, **fields: object) -> None:
        (self.site / "mill-1.dist-info/direct_url.json").write_text(json.dumps(fields))

    def provide(self) -> Path:
        return PackageProvider(CliSettings(), (), VERSION, "this client").provide("amd64").path

    def git(self, *arguments: str) -> str:
        argv = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *arguments]
        return subprocess.check_output(argv, cwd=self.tree, text=True).strip()


@pytest.fixture
def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> InstalledClient:
    client = InstalledClient(tmp_path)
    monkeypatch.setattr(packages, "IMPORT_ROOT", str(client.site))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return client


def test_package_of_a_checkout_is_cached_until_a_file_changes(client: InstalledClient) -> None:
    client.record_origin(url=client.tree.as_uri(), dir_info={})
    first = client.provide()
    assert (client.provide(), client.log.read_text()) == (first, "amd64\n")
    (client.tree / "debian/postinst").touch()
    second = client.provide()
    assert (second != first, list(first.parent.iterdir())) == (True, [second])


def test_package_is_built_from_the_installed_commit_and_not_the_newest(
    client: InstalledClient,
) -> None:
    client.git("init", "-q")
    client.git("add", ".")
    client.git("commit", "-qm", "installed")
    installed = client.git("rev-parse", "HEAD")
    client.git("rm", "-q", "built.deb")
    client.git("commit", "-qm", "broken")
    origin = {"url": client.tree.as_uri(), "vcs_info": {"vcs": "git", "commit_id": installed}}
    client.record_origin(**origin)
    assert installed[:12] in client.provide().name

    origin["vcs_info"]["commit_id"] = client.git("rev-parse", "HEAD")
    client.record_origin(**origin)
    with pytest.raises(MillError, match="the builder exited with 1"):
        client.provide()
    client.record_origin(**origin | {"url": client.site.as_uri()})
    with pytest.raises(MillError, match="cannot fetch this client's source"):
        client.provide()


def test_client_from_a_wheel_says_how_to_get_the_package(client: InstalledClient) -> None:
    for origin in ({}, {"url": (client.tree / "mill.whl").as_uri(), "archive_info": {}}):
        client.record_origin(**origin)
        with pytest.raises(NotFound) as raised:
            client.provide()
        assert "make package" in raised.value.hint


# -- upgrades --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("last_node", "package_version", "order"),
    [
        (make_node("c"), OLD, "bca"),
        (make_node("c", VERSION), VERSION, "ba"),
        (make_node("c"), VERSION, "cba"),
        (make_node("c", OLD, "down"), VERSION, "cba"),
        (make_node("c", VERSION, "down"), VERSION, "cba"),
    ],
)
def test_half_upgraded_node_comes_first_and_the_leader_last(
    last_node: NodeRow, package_version: str, order: str
) -> None:
    facts = {"a": make_facts(), "b": make_facts(), "c": make_facts(package_version=package_version)}
    planned = plan_upgrade([make_node("a"), make_node("b"), last_node], facts)
    assert "".join(node.name for node in planned) == order


@pytest.mark.parametrize(
    "node",
    [make_node("b", OLD, "down"), make_node("b", OLD, "draining"), make_node("c", VERSION, "down")],
)
def test_any_other_node_that_is_not_ready_stops_the_upgrade(node: NodeRow) -> None:
    with pytest.raises(Conflict, match=f"node {node.name} is {node.status}"):
        plan_upgrade([make_node("a"), node], {"a": make_facts(), "b": make_facts()})


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"node_json": ""}, "it is no node"),
        ({"node_json": '{"name": "b", "cluster": "mill-1"}'}, "it is node b of mill-1"),
        ({"ca": "another"}, "is not node a"),
        ({"addresses": "10.0.0.11"}, "at 10.0.0.11"),
        ({"package_version": ""}, "does not run from mill's package"),
        ({"agent_program": "/opt/mill/bin/mill"}, "does not run from mill's package"),
        ({"agent_state": "inactive"}, "does not run from mill's package"),
        ({"package_version": "0.100.0"}, "newer than this client"),
    ],
)
def test_server_must_be_the_node_and_run_an_older_package(
    changes: dict[str, object], message: str
) -> None:
    check_server(make_node("a"), "CA", "root@a", make_facts())
    with pytest.raises(Conflict, match=message):
        check_server(make_node("a"), "CA", "root@a", make_facts(**changes))


@pytest.mark.parametrize(
    ("version", "line", "code", "message"),
    [
        (OLD, "upgrade --yes", 5, "--ssh node-1=USER@HOST"),
        (OLD, "upgrade --yes --ssh other=a", 5, "node other not found"),
        ("0.100.0", "upgrade --yes --ssh node-1=a", 6, "newer than this client"),
        (OLD, f"upgrade --token {TOKENS['deploy']}", 4, "role deploy"),
        (VERSION, f"join --ssh a --token {TOKENS['deploy']}", 4, "role deploy"),
        (OLD, "join --ssh a --package new.deb", 6, f"but the cluster has {OLD}"),
    ],
)
async def test_refusals_of_the_cluster_come_before_any_connection(
    mill: CliRunner,
    cluster: ApiTestCluster,
    ssh_calls: Path,
    version: str,
    line: str,
    code: int,
    message: str,
) -> None:
    write_package(mill.work_dir / "new.deb")
    cluster.add_token("deploy")
    node = cluster.nodes[0].state.nodes["node-1"]
    fields = copy_shared_fields(node, RegisterNode) | {"version": version}
    await cluster.nodes[0].ledger.propose_command(RegisterNode(**fields))
    result = await mill.run_async(*line.split())
    assert (result.code, message in result.err, ssh_calls.exists()) == (code, True, False)
