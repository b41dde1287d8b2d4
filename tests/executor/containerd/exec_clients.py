from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import cache

from reconciler.executor.agent.exec import ExecSessionManager
from reconciler.executor.rpc.exec_session_frames import (
    CONTROL,
    STDERR,
    STDIN,
    STDOUT,
    ControlFrame,
    ExitFrame,
    decode_frame,
    encode_control_frame,
    encode_frame,
)
from reconciler.executor.rpc.messages import ExecRequest, ExecSessionRequest
from tests.images.build import BuiltTestImage, LayerFile, build_image, build_layer
from tests.images.busybox import find_busybox


class FakeExecClient:
    """The client side of an exec session, which sends input and collects the output."""

    def __init__(self, sessions: ExecSessionManager, request: ExecSessionRequest) -> None:
        self.outgoing: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.output: dict[int, bytearray] = {STDOUT: bytearray(), STDERR: bytearray()}
        self.exit: ExitFrame | None = None
        self._received = asyncio.Event()
        self.session_task = asyncio.create_task(
            sessions.serve_session(request, self._frames(), self._on_frame)
        )

    async def _frames(self) -> AsyncIterator[bytes]:
        while (outgoing_frame := await self.outgoing.get()) is not None:
            yield outgoing_frame

    async def _on_frame(self, data: bytes) -> None:
        channel, payload = decode_frame(data)
        if isinstance(payload, bytes):
            self.output[channel] += payload
        else:
            assert channel == CONTROL
            assert isinstance(payload, ExitFrame)
            self.exit = payload
        self._received.set()

    def send_stdin(self, text: str | bytes) -> None:
        self.outgoing.put_nowait(
            encode_frame(STDIN, text.encode() if isinstance(text, str) else text)
        )

    def send_control(self, message: ControlFrame) -> None:
        self.outgoing.put_nowait(encode_control_frame(message))

    def disconnect(self) -> None:
        self.outgoing.put_nowait(None)

    async def wait_for_output(self, text: bytes) -> None:
        async with asyncio.timeout(60):
            while text not in self.output[STDOUT]:
                self._received.clear()
                await self._received.wait()

    async def wait_for_exit(self) -> ExitFrame | None:
        async with asyncio.timeout(60):
            await self.session_task
        return self.exit


@cache
def minimal_shell_image() -> BuiltTestImage:
    """Return an image with a shell and little else."""
    program = find_busybox().read_bytes()
    return build_image(
        [
            build_layer(
                [
                    LayerFile("bin", is_directory=True, mode=0o755),
                    LayerFile("tmp", is_directory=True, mode=0o1777),
                    LayerFile("bin/sh", program, mode=0o755),
                    LayerFile("bin/busybox", program, mode=0o755),
                    LayerFile("etc", is_directory=True, mode=0o755),
                    LayerFile("etc/passwd", b"app:x:1000:1000::/:/bin/sh\n"),
                    LayerFile("etc/group", b"wheel:x:10:\n"),
                ]
            )
        ],
        {"Cmd": ["sh", "-c", "while :; do busybox sleep 9; done"], "User": "app"},
    )


def shell_request(script: str, **options: object) -> ExecRequest:
    return ExecRequest(alloc="one", command=("sh", "-c", script), **options)
