"""The API calls for exec sessions."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Query, RawCall, Route

MAX_TERMINAL_SIZE = 1_000


class OpenExecSession(RawCall, frozen=True):
    """Run a command in a container, copy files or forward a port, over a WebSocket."""

    route = Route(
        "GET",
        "/v1/exec/{alloc}",
        role="deploy",
        served_by="lead",
        status=101,
        error_statuses=(409, 426),
        right="exec",
        checks_service_scope=True,
    )
    alloc: str
    command: Annotated[
        tuple[str, ...], Query("Program and arguments, one parameter each (default: sh)")
    ] = ()
    terminal: Annotated[bool, Query("Allocate a terminal")] = False
    columns: Annotated[
        int | None, Query("Terminal width", minimum=1, maximum=MAX_TERMINAL_SIZE)
    ] = None
    rows: Annotated[int | None, Query("Terminal height", minimum=1, maximum=MAX_TERMINAL_SIZE)] = (
        None
    )
    env: Annotated[tuple[str, ...], Query("NAME=VALUE, added to the container's environment")] = ()
    user: Annotated[str, Query("User to run as, by name or UID")] = ""
    workdir: Annotated[str, Query("Working directory")] = ""
    attach: Annotated[
        bool, Query("Attach to a run that was started with a terminal or piped input")
    ] = False
    copy: Annotated[
        str, Query("Copy a tar archive into or out of the container", values=("in", "out"))
    ] = ""
    path: Annotated[str, Query("Path in the container to copy to or from")] = ""
    port: Annotated[
        int | None, Query("TCP port of the container to connect to", minimum=1, maximum=65535)
    ] = None
    inherit_owner: Annotated[
        bool, Query("Give copied files to the owner of the directory that receives them")
    ] = False
