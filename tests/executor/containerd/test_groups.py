"""Supplementary groups (`groups`) in real containers."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from reconciler.errors import Unprocessable
from reconciler.executor.agent.exec import ExecSessionManager
from reconciler.executor.containerd import pull
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.containers import create_and_start, remove_container
from reconciler.executor.containerd.oci_runtime_spec import BindMount
from reconciler.executor.rpc.exec_session_frames import STDOUT, ExitFrame
from tests.executor.containerd.conftest import ContainerSpecFactory, ignore_progress
from tests.executor.containerd.exec_clients import (
    FakeExecClient,
    minimal_shell_image,
    shell_request,
)
from tests.images.fake_registry import serve_fake_registry

pytestmark = pytest.mark.containers


@pytest.fixture
async def shell_specs(client: ContainerdClient, tmp_path: Path) -> ContainerSpecFactory:
    with serve_fake_registry() as registry:
        registry.add_image("v1", minimal_shell_image())
        image = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
    return ContainerSpecFactory(tmp_path, image)


async def test_groups_by_name_and_number_apply_to_the_container_and_to_commands_of_any_user(
    client: ContainerdClient, shell_specs: ContainerSpecFactory, tmp_path: Path
) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    os.chown(shared, 0, 4242)
    shared.chmod(0o2770)
    spec = shell_specs.spec(
        command=("sh", "-c", "while :; do busybox sleep 9; done"),
        user="1000:1000",
        groups=("4242", "wheel"),
        binds=(BindMount(str(shared), "/shared", read_only=False),),
    )
    await create_and_start(client, spec)
    sessions = ExecSessionManager(client, tmp_path / "exec")
    script = "echo > /shared/$$ && echo $(busybox grep -h Groups /proc/1/status /proc/$$/status)"
    try:
        for user, groups in (("", "10 1000 4242"), ("7:7", "7 10 4242")):
            session = FakeExecClient(sessions, shell_request(script, user=user))
            assert await session.wait_for_exit() == ExitFrame(0)
            assert session.output[STDOUT].decode() == f"Groups: 10 1000 4242 Groups: {groups}\n"
    finally:
        await sessions.close()
        await remove_container(client, "one")


async def test_group_name_that_the_image_lacks_fails_the_start(
    client: ContainerdClient, shell_specs: ContainerSpecFactory
) -> None:
    with pytest.raises(Unprocessable, match="the image has no group 'video'") as raised:
        await create_and_start(client, shell_specs.spec(groups=("video",)))
    assert raised.value.at == "groups"
    await remove_container(client, "one")
