"""Devices from a handwritten CDI file, in which /dev/zero stands for a GPU."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from reconciler.executor.containerd import cdi_devices
from reconciler.executor.containerd.client import ContainerdClient, ContainerRuntimeError
from reconciler.executor.containerd.containers import (
    create_and_start,
    remove_container,
    stop_container,
    wait_for_container,
)
from reconciler.executor.containerd.pull import PulledImage
from reconciler.language.spec import Device
from tests.executor.containerd.conftest import ContainerSpecFactory
from tests.executor.containerd.helpers import pulled_shell_image as pulled_shell_image  # noqa: PLC0414

NAME = "example.com/gpu=0"
CDI_FILE = """
cdiVersion: 0.7.0
kind: example.com/gpu
containerEdits:
  env: [DRIVER={version}]
  additionalGids: [4242]
  mounts:
    - {{hostPath: {directory}/driver.{version}, containerPath: /opt/driver, options: [ro, bind]}}
  hooks:
    - hookName: createRuntime
      path: /bin/sh
      args: [sh, -c, "echo {version} >> {directory}/marker"]
devices:
  - name: "0"
    containerEdits:
      deviceNodes: [{{path: /dev/gpu0, hostPath: /dev/zero}}]
  - name: rdt
    containerEdits:
      intelRdt: {{closID: a}}
""".lstrip()


@pytest.fixture
def cdi_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path / "cdi"
    directory.mkdir()
    monkeypatch.setattr(cdi_devices, "SPEC_DIRS", (directory, tmp_path / "missing"))
    return directory


def install_driver(directory: Path, version: int) -> None:
    (directory / f"driver.{version}").write_text(str(version))
    (directory / "gpu.yaml").write_text(CDI_FILE.format(directory=directory, version=version))


def test_invalid_files_and_unsupported_edits_are_named(cdi_dir: Path) -> None:
    install_driver(cdi_dir, 1)
    (cdi_dir / "broken.yaml").write_text("kind: [")
    (cdi_dir / "other.json").write_text('{"kind": "a.org/b", "devices": [{"name": "c"}]}')
    assert cdi_devices.list_device_names() == ("a.org/b=c", NAME, "example.com/gpu=rdt")
    oci = {"process": {"env": [], "user": {"additionalGids": []}}, "mounts": []}
    with pytest.raises(ContainerRuntimeError, match=r"not defined .*broken\.yaml is invalid"):
        cdi_devices.add_devices_to_oci_spec(oci, ["example.com/gpu=1"])
    with pytest.raises(ContainerRuntimeError, match="unknown field `intelRdt`"):
        cdi_devices.add_devices_to_oci_spec(oci, ["example.com/gpu=rdt"])


@pytest.mark.slow
@pytest.mark.containers
async def test_container_gets_all_edits_and_a_restart_gets_the_updated_driver(
    client: ContainerdClient, pulled_shell_image: PulledImage, tmp_path: Path, cdi_dir: Path
) -> None:
    script = """
      busybox head -c 1 /dev/gpu0 > /dev/null || exit 101
      busybox id -G | busybox grep -qw 4242 || exit 102
      [ "$(busybox cat /opt/driver)" = "$DRIVER" ] || exit 103
      [ "$DRIVER" = 1 ] || [ -e /written-by-first-start ] || exit 104
      : > /written-by-first-start
      exit $DRIVER"""
    spec = ContainerSpecFactory(tmp_path, pulled_shell_image).spec(
        command=("sh", "-c", script), devices=(Device(NAME, NAME, cdi=True),)
    )
    for version in (1, 7):
        install_driver(cdi_dir, version)
        await create_and_start(client, spec)
        assert (await wait_for_container(client, spec.id)).code == version
        await stop_container(client, spec.id, 0)
    await remove_container(client, spec.id)
    assert (cdi_dir / "marker").read_text() == "1\n7\n"


def test_device_whose_host_files_are_missing_is_rejected(cdi_dir: Path) -> None:
    path = str(cdi_dir / "missing")
    mount = {"hostPath": path, "containerPath": "/driver", "options": ["bind"]}
    devices = [
        {"name": "node", "containerEdits": {"deviceNodes": [{"path": path}]}},
        {"name": "mount", "containerEdits": {"mounts": [mount]}},
    ]
    (cdi_dir / "gpu.json").write_text(json.dumps({"kind": "a.org/b", "devices": devices}))
    oci = {"process": {"env": [], "user": {"additionalGids": []}}, "mounts": []}
    for name, message in (("node", "is not a device"), ("mount", "does not exist")):
        with pytest.raises(ContainerRuntimeError, match=f"missing {message} on this machine"):
            cdi_devices.add_devices_to_oci_spec(oci, [f"a.org/b={name}"])
