"""The AppArmor profile: its syntax, when it is loaded, and which containers get it.

No test loads a profile into the kernel. A directory stands for the host.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.containerd.apparmor import PROFILE_NAME, AppArmor
from reconciler.executor.containerd.daemon import InheritedProcessLimits
from reconciler.executor.containerd.oci_runtime_spec import ContainerUser, build_runtime_spec
from reconciler.node.host_warnings import find_missing_optional_features
from tests.executor.containerd.helpers import make_spec

PROFILES = "sys/kernel/security/apparmor/profiles"


def make_host(root: Path, parser: str | None, enabled: str = "Y") -> AppArmor:
    """Create a host whose `apparmor_parser` is the shell script `parser`."""
    files = {
        "sys/module/apparmor/parameters/enabled": f"{enabled}\n",
        PROFILES: "",
        "etc/apparmor.d/abi/3.0": "",
    }
    if parser is not None:
        files["sbin/apparmor_parser"] = f"#!/bin/sh\ncd {root}\n{parser}\n"
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o755)
    return AppArmor(root)


def apparmor_advisories(host: AppArmor) -> list[str]:
    return [
        f"{fault.what} {fault.line}"
        for fault in find_missing_optional_features(host)
        if fault.name == "apparmor"
    ]


def test_profile_is_loaded_once_and_again_after_it_was_unloaded(tmp_path: Path) -> None:
    host = make_host(tmp_path, f"cat >> input; echo '{PROFILE_NAME} (enforce)' > {PROFILES}")
    assert [host.ensure_profile_loaded(), host.ensure_profile_loaded()] == [PROFILE_NAME] * 2
    assert (tmp_path / "input").read_text() == host.profile_text()
    (tmp_path / PROFILES).write_text("")
    assert host.ensure_profile_loaded() == PROFILE_NAME
    assert (tmp_path / "input").read_text() == 2 * host.profile_text()
    assert apparmor_advisories(host) == []


@pytest.mark.parametrize(
    ("parser", "advice"),
    [
        (None, "apt-get install apparmor"),
        ("echo Permission denied >&2; exit 1", "Permission denied"),
    ],
)
def test_profile_that_cannot_be_loaded_is_reported(
    tmp_path: Path, parser: str | None, advice: str
) -> None:
    host = make_host(tmp_path, parser)
    assert host.ensure_profile_loaded() == ""
    (advisory,) = apparmor_advisories(host)
    assert advice in advisory


def test_host_without_apparmor_gets_no_profile_and_no_advisory(tmp_path: Path) -> None:
    for host in (AppArmor(tmp_path / "none"), make_host(tmp_path, "exit 1", enabled="N")):
        assert (host.ensure_profile_loaded(), apparmor_advisories(host)) == ("", [])


@pytest.mark.parametrize(
    ("changes", "loaded", "expected"),
    [
        ({}, PROFILE_NAME, PROFILE_NAME),
        ({"confined": False}, PROFILE_NAME, PROFILE_NAME),
        ({"privileged": True}, PROFILE_NAME, None),
        ({}, "", None),
    ],
)
def test_every_container_gets_the_profile_unless_it_is_privileged(
    changes: dict[str, bool], loaded: str, expected: str | None
) -> None:
    oci = build_runtime_spec(
        replace(make_spec(), **changes),
        ContainerUser(),
        InheritedProcessLimits(),
        cgroup_v2=True,
        apparmor=loaded,
    )
    assert oci["process"].get("apparmorProfile") == expected


@pytest.mark.skipif(shutil.which("apparmor_parser") is None, reason="needs apparmor_parser")
def test_profile_compiles() -> None:
    result = subprocess.run(
        ["apparmor_parser", "--skip-kernel-load", "--skip-cache"],
        text=True,
        input=AppArmor().profile_text(),
        capture_output=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
