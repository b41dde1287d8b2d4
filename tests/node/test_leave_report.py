"""What `mill leave` says about services, tasks and backup stores, and if it cannot tell."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.api.token_formats import parse_login_code
from reconciler.fsm.state_records import VolumeBackups
from reconciler.language.spec import Volume
from reconciler.machine import leave_report
from reconciler.machine.installation import NodeInstallation, bootstrap_cluster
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
    files = {"app/uploads/a": "1", "deep/" * 70 + "file": "1"}
    rescue, _ = rescue_files(tmp_path, installation.data_dir / "rescues", files)

    lookup, advice, _ = leave_report.describe_effects(config, is_draining=True)
    assert lookup.startswith("warning: cannot look up the affected services")
    assert advice.endswith(f"mill volume keep {rescue.id}")

    report = leave_report.build_leave_report(config, ["192.0.2.2:4400"], [])
    kept, failed = report.warnings
    assert kept.endswith(f"{installation.data_dir}/rescues/{rescue.id}/data")
    assert "failed: the search reached its limit" in failed
    assert report.steps[-1] == "for CI, set MILL_ADDRESS to https://192.0.2.2:4400"
    login = parse_login_code(report.login)
    assert (login.addresses, login.token) == (("192.0.2.2:4400",), "")

    (installation.data_dir / "identity/ca.pem").unlink()
    assert not leave_report.build_leave_report(config, ["192.0.2.2:4400"], []).login
