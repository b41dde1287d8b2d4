"""The local end of an exec session: a raw terminal, or plain pipes."""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import functools
import os
import re
import signal
import termios
import threading
import tty
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from reconciler.cli.options import EXIT_INTERRUPTED, EXIT_TERMINATED
from reconciler.cli.output import sanitize_container_line
from reconciler.cli.settings import CliSettings
from reconciler.executor.rpc.exec_session_frames import (
    CONTROL,
    EXIT_CONNECTION_LOST,
    STDERR,
    STDIN,
    STDOUT,
    EofFrame,
    ExitFrame,
    ResizeFrame,
    SignalFrame,
    encode_control_frame,
    encode_frame,
)

if TYPE_CHECKING:
    from reconciler.api.client.exec_session import ExecClientSession


CHUNK_BYTES = 64 * 1024


CONNECTION_LOST_MESSAGE = "the connection to the container was lost, and the command was terminated"
MAX_TERMINAL_DIMENSION = 1_000
_PARTIAL_COLOR_CODE_RE = re.compile(r"(\x1b(\[[0-9;:]{0,30})?)?$")


def are_stdin_and_stdout_terminals() -> bool:
    """Return True if both standard input and standard output are terminals."""
    return os.isatty(0) and os.isatty(1)


def terminal_size() -> tuple[int, int]:
    """Return the terminal's columns and rows, clamped to the API's limits."""
    columns, rows = os.get_terminal_size(1)
    return min(max(columns, 1), MAX_TERMINAL_DIMENSION), min(max(rows, 1), MAX_TERMINAL_DIMENSION)


def encode_terminal_resize_frame() -> bytes:
    """Encode an exec session control frame that reports the local terminal's current size."""
    return encode_control_frame(ResizeFrame(*terminal_size()))


def read_stdin_chunk() -> bytes:
    """Read a chunk from standard input, blocking. Returns b"" at end of input.

    A closed input counts as ended, as does a terminal while this process is in the background.
    """
    try:
        return os.read(0, CHUNK_BYTES)
    except OSError:
        return b""


def write_all(descriptor: int, data: bytes) -> None:
    """Write all of `data` to the file descriptor, blocking as long as needed."""
    remaining = memoryview(data)
    while remaining:
        remaining = remaining[os.write(descriptor, remaining) :]


class _SanitizingWriter:
    """Writes the output of a command without a TTY to a terminal, escaping its
    control characters.
    """

    def __init__(self, descriptor: int, settings: CliSettings) -> None:
        self._descriptor = descriptor
        self._settings = settings
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._pending = ""

    def __call__(self, data: bytes) -> None:
        """Write a chunk, blocking. An incomplete color code is held back until the next chunk."""
        text = self._pending + self._decoder.decode(data)
        # always matches at the end
        self._pending = _PARTIAL_COLOR_CODE_RE.search(text)[0]  # type: ignore[index]
        lines = text.removesuffix(self._pending).split("\n")
        write_all(
            self._descriptor,
            "\n".join(sanitize_container_line(line, self._settings) for line in lines).encode(),
        )


def _create_output_writer(
    descriptor: int, settings: CliSettings, *, terminal: bool
) -> Callable[[bytes], None]:
    if not terminal and os.isatty(descriptor):
        return _SanitizingWriter(descriptor, settings)
    return functools.partial(write_all, descriptor)


async def attach_stdio_to_exec_session(
    session: ExecClientSession,
    settings: CliSettings,
    *,
    terminal: bool,
    read_input: Callable[[], bytes] = read_stdin_chunk,
    signals: bool = True,
) -> ExitFrame:
    """Connect an exec session to standard input, output and error until its command exits.

    With `signals`, Ctrl-C is forwarded to the command and SIGTERM ends the session. Otherwise the
    caller handles both, by cancelling this call.
    """
    loop = asyncio.get_running_loop()
    tasks: set[asyncio.Task[bool]] = set()
    terminated = asyncio.Event()

    def send_control(message: ResizeFrame | SignalFrame) -> None:
        task = loop.create_task(session.send(encode_control_frame(message)))
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    def interrupt() -> None:
        """Forward the first Ctrl-C to the command; a second one exits immediately."""
        loop.remove_signal_handler(signal.SIGINT)
        signal.signal(signal.SIGINT, lambda *_: os._exit(EXIT_INTERRUPTED))
        send_control(SignalFrame("INT"))

    with contextlib.ExitStack() as stack:

        def handle_signal(number: int, handler: Callable[[], None]) -> None:
            before = signal.getsignal(number)
            loop.add_signal_handler(number, handler)
            stack.callback(signal.signal, number, before)
            stack.callback(loop.remove_signal_handler, number)

        if terminal:
            stack.enter_context(_raw_terminal_mode(0))
            handle_signal(signal.SIGWINCH, lambda: send_control(ResizeFrame(*terminal_size())))
        else:
            if signals:
                handle_signal(signal.SIGINT, interrupt)
            stack.callback(
                signal.signal, signal.SIGTTIN, signal.signal(signal.SIGTTIN, signal.SIG_IGN)
            )
        if signals:
            handle_signal(signal.SIGTERM, terminated.set)
        relay = asyncio.ensure_future(
            relay_exec_session_io(
                session,
                read_input,
                {
                    STDOUT: _create_output_writer(1, settings, terminal=terminal),
                    STDERR: _create_output_writer(2, settings, terminal=terminal),
                },
            )
        )
        termination = asyncio.ensure_future(terminated.wait())
        try:
            await asyncio.wait({relay, termination}, return_when=asyncio.FIRST_COMPLETED)
            return relay.result() if relay.done() else ExitFrame(EXIT_TERMINATED)
        finally:
            relay.cancel()
            termination.cancel()
            await asyncio.gather(relay, termination, return_exceptions=True)


async def relay_exec_session_io(
    session: ExecClientSession,
    read_input: Callable[[], bytes] | None,
    writers: Mapping[int, Callable[[bytes], None]],
) -> ExitFrame:
    """Relay input and output for a command in a container until it exits, and return its exit
    frame.

    Sends chunks from `read_input` until it returns b"", and passes output to `writers` by channel.
    Both may block, so they run in threads. An exception from either ends the session and is
    re-raised here.
    """
    loop = asyncio.get_running_loop()
    failed: asyncio.Future[None] = loop.create_future()

    def fail(error: BaseException) -> None:
        if not failed.done():
            failed.set_exception(error)

    def send() -> None:
        """Forward local input to the remote command until the input ends.

        Runs in a daemon thread that is never joined, because a terminal read blocks until a key is
        pressed.
        """
        assert read_input is not None, "else it is not started"
        with contextlib.suppress(RuntimeError):  # the loop is closed, so the session is over
            try:
                while data := read_input():
                    sending = session.send(encode_frame(STDIN, data))
                    if not asyncio.run_coroutine_threadsafe(sending, loop).result():
                        return
                asyncio.run_coroutine_threadsafe(
                    session.send(encode_control_frame(EofFrame())), loop
                ).result()
            except Exception as error:  # noqa: BLE001  # re-raised by the caller
                loop.call_soon_threadsafe(fail, error)

    async def receive() -> ExitFrame:
        while (received := await session.receive()) is not None:
            channel, payload = received
            if channel == CONTROL:
                if isinstance(payload, ExitFrame):
                    return payload
            elif channel in writers:
                await asyncio.to_thread(writers[channel], payload)
        return ExitFrame(EXIT_CONNECTION_LOST, CONNECTION_LOST_MESSAGE)

    if read_input is not None:
        threading.Thread(target=send, daemon=True).start()
    receiving = asyncio.ensure_future(receive())
    futures: set[asyncio.Future[Any]] = {receiving, failed}
    try:
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        if not receiving.done():
            failed.result()
        return await receiving
    finally:
        receiving.cancel()
        if failed.done():
            failed.exception()
        failed.cancel()
        await asyncio.gather(receiving, return_exceptions=True)


@contextlib.contextmanager
def _raw_terminal_mode(descriptor: int) -> Iterator[None]:
    """Put the terminal in raw mode, so that every key is forwarded, including Ctrl-C. Restores it
    on exit.
    """
    before = termios.tcgetattr(descriptor)
    try:
        tty.setraw(descriptor, termios.TCSADRAIN)  # the default discards pending input
        yield
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)
