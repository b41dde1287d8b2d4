"""A real container gets its stop signal once, and the verdict agrees with what its program did."""

import asyncio
import shutil
from pathlib import Path

import pytest

from reconciler.executor.containerd import containers
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.oci_runtime_spec import BindMount
from reconciler.executor.containerd.pull import PulledImage
from tests.executor.containerd.conftest import ContainerSpecFactory
from tests.executor.containerd.helpers import pulled_shell_image
from tests.support.wait import wait_until

__all__ = ["pulled_shell_image"]

pytestmark = pytest.mark.containers
LOOP = "echo > /out/ready; while [ ! -e /out/finish ]; do busybox sleep 0.05; done"


async def start_shell(
    client: ContainerdClient, image: PulledImage, directory: Path, trap: str, has_init: bool = False
) -> None:
    (directory / "ready").unlink(missing_ok=True)
    spec = ContainerSpecFactory(directory, image).spec(
        entrypoint=("/bin/busybox", "sh", "-c", f"trap '{trap}' TERM; {LOOP}"),
        init=shutil.which("tini-static") if has_init else "",
        binds=(BindMount(str(directory), "/out", read_only=False),),
        user="0",
    )
    await containers.create_and_start(client, spec)
    await wait_until((directory / "ready").exists, "the program has set its trap")


@pytest.mark.parametrize(
    ("trap", "has_init", "grace_s", "cause", "code"),
    [
        ("exit 0", False, 60, "exit", 0),
        ("exit 143", False, 60, "exit", 143),
        ("trap - TERM; kill $$", True, 60, "exit", 143),
        ("-", True, 60, "signal", 143),
        ("-", False, 0.2, "signal", 137),
        (":", False, 0.2, "timeout", 137),
        ("kill -9 $$", True, 60, "kill", 137),
    ],
)
async def test_verdict_names_what_ended_the_container(
    client: ContainerdClient,
    pulled_shell_image: PulledImage,
    tmp_path: Path,
    trap: str,
    has_init: bool,
    grace_s: float,
    cause: str,
    code: int,
) -> None:
    await start_shell(client, pulled_shell_image, tmp_path, trap, has_init)
    verdict = (await containers.stop_container(client, "one", grace_s)).stop_verdict
    assert (verdict.cause, verdict.exit_code) == (cause, code)


async def test_next_agent_repeats_no_signal_but_a_restarted_container_gets_its_own(
    client: ContainerdClient, pulled_shell_image: PulledImage, tmp_path: Path
) -> None:
    signals = tmp_path / "signals"
    for _ in range(2):
        signals.write_text("")
        await start_shell(client, pulled_shell_image, tmp_path, "echo TERM >> /out/signals")
        first_stop = asyncio.create_task(containers.stop_container(client, "one", 600))
        await wait_until(signals.read_text, "the program has received its signal")
        first_stop.cancel()
        async with ContainerdClient(
            client.socket, client.namespace, runc_root=client.runc_root
        ) as new:
            process_exit = await containers.stop_container(new, "one", 1.0)
        assert signals.read_text() == "TERM\n"
        assert process_exit.stop_verdict.cause == "timeout"
