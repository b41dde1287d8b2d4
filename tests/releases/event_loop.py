"""One deterministic event loop on virtual time, shared by all nodes and the story's commands."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from typing import Any

from reconciler.executor.leader.rehearsal.simulation_fakes import (
    DeterministicAsyncioTask,
    VirtualTimeEventLoop,
)

EPOCH_S = 1_767_600_000
MAX_RUN_S = 1_800.0
"""Longer than every timeout of the CLI, so a command that takes this long hangs."""

PROCESS = contextvars.ContextVar[object]("process", default=None)
"""The node process that owns the current task; None for the story's own tasks."""


class StoryEventLoop(VirtualTimeEventLoop):
    """An event loop whose clock jumps to the next timer. `errors` lists unhandled exceptions."""

    def __init__(self) -> None:
        self.now_s = 1_000.0
        self.errors: list[str] = []
        super().__init__(lambda: self.now_s, self.errors.append)

    def wall_s(self) -> float:
        return EPOCH_S + self.now_s

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine and everything else on the loop, until the coroutine returns."""
        task, deadline_s = self.create_task(work), self.now_s + MAX_RUN_S
        self.run_due_callbacks()
        while not task.done():
            self.now_s = self.next_event_time()
            if self.now_s > deadline_s:
                raise TimeoutError(f"{work.__qualname__} has not returned in {MAX_RUN_S:g} s")
            self.run_due_callbacks()
        return task.result()

    def start_in[T](self, process: object, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that, with all tasks that it starts, belongs to `process`."""
        context = contextvars.Context()
        context.run(PROCESS.set, process)
        return self.create_task(work, context=context)

    def cancel_tasks_of(self, process: object) -> None:
        for task in tuple(self._pending_tasks):
            if task.owner is process:
                task.cancel()

    async def create_connection(self, *_: object, **__: object) -> Any:
        """Refuse a client that bypasses the simulated network, such as that of `mill exec`."""
        raise ConnectionRefusedError("the simulated cluster has no sockets")

    def run_in_executor[T](
        self, _executor: object, work: Callable[..., T], *arguments: object
    ) -> Any:
        """Do a thread's work at once, so that its order is deterministic."""
        future = self.create_future()
        try:
            future.set_result(work(*arguments))
        except Exception as error:  # noqa: BLE001  # the caller gets it, as from a thread
            future.set_exception(error)
        return future

    def _make_task[T](
        self,
        loop: asyncio.AbstractEventLoop,
        coro: Coroutine[Any, Any, T],
        **options: Any,
    ) -> DeterministicAsyncioTask[T]:
        task = super()._make_task(loop, coro, **options)
        context = options.get("context")
        task.owner = PROCESS.get() if context is None else context.get(PROCESS)
        return task
