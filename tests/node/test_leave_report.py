"""What `mill leave` says about services, tasks and backup stores, and if it cannot tell."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from reconciler.api.token_formats import parse_login_code
from reconciler.cli import contexts
from reconciler.cli.commands import node_setup
from reconciler.executor.containerd.file_rescue import record_failure
from reconciler.fsm.state_records import VolumeBackups
from reconciler.language.spec import Volume
from reconciler.machine import leave_report
from reconciler.machine.installation import NodeInstallation, bootstrap_cluster
from reconciler.node.membership_tracking import REMOVED_MARKER_FILE
from tests.executor.rescues import rescue_files
from tests.fsm.machine import make_cluster, make_service
from tests.fsm.task_specs import deploy_tasks, make_task

VOLUMES = (Volume(name="data", path="/data", size_bytes=1 << 20),)


@pytest.mark.parametrize(
    ("fields", "is_draining", "expected"),
    [
        ({}, True, ""),
        ({}, False, "web stops on node-1"),
        ({"per_node": True}, True, ""),
        ({"nodes": ("node-1",)}, True, ""),
        ({"per_node": True, "nodes": ("node-1",)}, True, "web stops"),
        ({"singleton": True}, True, "web stops until it has started on another node"),
        ({"singleton": True, "volumes": VOLUMES}, True, ""),
    ],
)
def test_service_is_named_if_it_stops_and_the_drain_does_not_say_so(
    fields: dict[str, object], is_draining: bool, expected: str
) -> None:
    cluster = make_cluster(2)
    cluster.deploy(make_service(replicas=1, **fields))
    lines = leave_report.describe_stopping_services(
        cluster.state, "node-1", is_draining=is_draining
    )
    assert "".join(lines).partition(",")[0] == expected


@pytest.mark.parametrize(
    ("nodes", "fields", "is_named"),
    [
        (2, {}, False),
        (2, {"nodes": ("node-1",)}, True),
        (2, {"nodes": ("node-2",)}, False),
        (2, {"memory_bytes": 1 << 50}, True),
        (2, {"volumes": VOLUMES}, False),
        (1, {}, False),
    ],
)
def test_task_is_named_if_it_fits_none_of_the_remaining_nodes(
    nodes: int, fields: dict[str, object], is_named: bool
) -> None:
    cluster = make_cluster(nodes)
    cluster.deploy(make_service(replicas=1, volumes=VOLUMES))
    deploy_tasks(cluster, make_task("billing", **fields))
    assert any(leave_report.describe_unplaceable_tasks(cluster.state, "node-1")) == is_named


@pytest.mark.parametrize(
    ("location", "is_remote", "expected"),
    [
        ("DIR", False, True),
        ("DIR", None, True),
        ("DIR", True, False),
        ("DIR/missing", False, False),
        ("sftp:mill@192.0.2.1:/backups", True, True),
        ("s3:http://localhost:9000/backups", True, True),
        ("s3:https://192.0.2.10/backups", True, False),
        ("", None, False),
    ],
)
def test_store_is_named_only_if_it_is_on_the_machine(
    tmp_path: Path, location: str, is_remote: bool | None, expected: bool
) -> None:
    location = location.replace("DIR", str(tmp_path))
    backups = VolumeBackups(is_remote=is_remote)
    assert leave_report.is_store_on_machine(location, "192.0.2.1", backups) == expected


def test_unreadable_state_and_failed_rescue_are_reported_and_hide_nothing(tmp_path: Path) -> None:
    installation = NodeInstallation(tmp_path / "mill")
    bootstrap_cluster(installation, "node-1", "127.0.0.1", lambda _cluster: None)
    config = installation.load_config()
    rescues = installation.data_dir / "rescues"
    (rescue,) = rescue_files(tmp_path, rescues, {"app/uploads/a": "1"})
    (other,) = rescue_files(tmp_path, rescues, {"app/media/b": "1"})
    shutil.rmtree(rescues / other.id / "data")
    record_failure(rescues, other, "the disk is full")

    lookup, advice, _ = leave_report.describe_effects(config, is_draining=True)
    assert lookup.startswith("warning: cannot look up the affected services")
    assert advice.endswith(f"mill volume keep {rescue.id}")

    report = leave_report.build_leave_report(config, ["192.0.2.2:4400"], [])
    kept, failed = report.warnings
    assert kept.endswith(f"{installation.data_dir}/rescues/{rescue.id}/data")
    assert "failed: the disk is full" in failed
    assert report.steps[-1] == "for CI, set MILL_ADDRESS to https://192.0.2.2:4400"
    login = parse_login_code(report.login)
    assert (login.addresses, login.token) == (("192.0.2.2:4400",), "")

    (installation.data_dir / "identity/ca.pem").unlink()
    assert not leave_report.build_leave_report(config, ["192.0.2.2:4400"], []).login


@pytest.mark.parametrize("is_removed", [False, True])
def test_only_a_member_is_advised_to_recover_rescues_and_to_be_removed(
    tmp_path: Path, is_removed: bool
) -> None:
    installation = NodeInstallation(tmp_path / "mill")
    bootstrap_cluster(installation, "node-1", "127.0.0.1", lambda _cluster: None)
    config = installation.load_config()
    rescue_files(tmp_path, installation.data_dir / "rescues", {"app/uploads/a": "1"})
    if is_removed:
        (installation.data_dir / REMOVED_MARKER_FILE).touch()
    _, rescue, _ = leave_report.describe_effects(config, is_draining=False)
    assert ("mill volume keep" in rescue) != is_removed
    report = leave_report.build_leave_report(
        config, ["192.0.2.2:4400"], [], needs_removal=leave_report.may_be_member(config)
    )
    assert report.steps[0].endswith("mill remove node-1") != is_removed


@pytest.mark.parametrize(
    ("hosts", "has_other_nodes", "expected"),
    [
        ("ab", True, "  kept context shop in FILE, which now uses the remaining nodes"),
        ("ab", False, "  kept context shop in FILE, although no other node is known to remain"),
        (
            "a",
            True,
            "  removed context shop, which named only this node; run further commands on another "
            "node",
        ),
        ("a", False, ""),
        ("", True, ""),
    ],
)
def test_leave_says_what_became_of_the_context(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    hosts: str,
    has_other_nodes: bool,
    expected: str,
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    if hosts:
        addresses = tuple(f"https://{host}:4400" for host in hosts)
        contexts.save_and_select_context("shop", contexts.ClusterContext(addresses, "token"))
    lines = node_setup._update_context("shop", "a:4400", has_other_nodes=has_other_nodes)
    assert "".join(lines).replace(str(contexts.contexts_file_path()), "FILE") == expected
    assert ("shop" in contexts.load_contexts().clusters) == ("kept" in expected)
