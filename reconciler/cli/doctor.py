"""`mill doctor`: what will not work on the machines, each with the line that mends it."""

from __future__ import annotations

import asyncio
import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click

from reconciler.cli import contexts
from reconciler.cli.contexts import MACHINE, read
from reconciler.cli.output import say, shown, warn
from reconciler.cli.settings import Command, Settings, pass_settings
from reconciler.errors import MillError, Unavailable

if TYPE_CHECKING:
    from reconciler.api.types.alarms import AlarmList
    from reconciler.executor.agent.orders import Fault
    from reconciler.machine.installation import Installation

KINDS = frozenset({"node", "log", "runtime", "machine", "disk", "memory", "edge"})
"""Of alarms: those that a machine's administrator can do something about."""


class Found(NamedTuple):
    """One thing that is in the way on a machine; `line`: what mends it, to be typed there."""

    node: str
    what: str
    line: str


@click.command(cls=Command)
@pass_settings
def doctor(settings: Settings) -> int:
    """What will not work on the cluster's machines, and the line that mends it.

    Before `mill init`, and while its agent does not run, it looks at this machine alone, as root.
    Nothing is changed. It ends with 1 where something is in the way.
    """
    from reconciler.machine.installation import Installation

    if _names_one(settings):
        place = Installation(Path(contexts.find(settings).data or MACHINE))
        try:
            found = _of_cluster(settings)
            found += _of_this_node(place, found)
        except MillError as error:
            found = _of_stopped(place, error)
    else:
        found = _of_this_machine(Installation())
    told = [line for one in found for line in (
        f"  {shown(one.node)}: {shown(one.what)}",
        *([f"      {shown(one.line)}"] if one.line else []))]
    say(settings, {"found": [one._asdict() for one in found]},
        lambda: told or ["  nothing is in the way"])
    return 1 if found else 0


def warn_of_machine(settings: Settings, place: Installation) -> None:
    """Before it becomes a node: what it can live with, and its containers cannot."""
    for fault in asyncio.run(_faults(place)):
        warn(f"{fault.what}: {fault.line}" if fault.line else fault.what, settings)


def warn_of_closed_door(settings: Settings) -> None:
    """Where this machine is a node: whether others reach it, that are to join by a new token."""
    from reconciler.machine.installation import Installation
    from reconciler.node.looks import PEERS, firewall

    place = Installation(Path(contexts.find(settings).data or MACHINE))
    if os.geteuid() == 0 and place.config_path.exists():
        for fault in asyncio.run(firewall(f"m{place.tag}up")):
            if fault.name == PEERS:
                warn(f"{fault.what}: {fault.line}", settings)


def _names_one(settings: Settings) -> bool:
    """Whether there is a cluster to ask. A machine that is a node is asked about by its cluster."""
    try:
        contexts.find(settings)
    except Unavailable:
        if contexts.load().clusters or MACHINE.joinpath("node.json").exists():
            raise
        return False
    return True


def _of_cluster(settings: Settings) -> list[Found]:
    answer: AlarmList = read(settings, "alarms")
    found = []
    for row in answer.alarms:
        if row.kind in KINDS:
            for what in (row.what, *(row.also or ())):
                told = what.removeprefix(f"{row.subject}: ").removeprefix(f"{row.subject} ")
                # To forget a machine mends nothing, unless it is gone.
                line = f"{row.hint}: {row.line}" if row.kind == "node" else row.line or row.hint
                found.append(Found(row.subject, told, line))
    return sorted(found)


def _of_this_node(place: Installation, told: list[Found]) -> list[Found]:
    """Why this very machine is down, of which the others see no more than that."""
    from reconciler.cli.agent import restarts
    from reconciler.machine.installation import agent_pid

    if os.geteuid() != 0 or not place.config_path.exists():
        return []
    name, running = place.config().name, agent_pid(place) is not None
    error = restarts(place, again=running)
    found = [Found(name, error.what, error.hint)] if error else []
    if running and any(one.node == name and one.what.startswith("is down") for one in told):
        found += [Found(name, one.what, one.line) for one in asyncio.run(_faults(place))]
    return found


def _of_stopped(place: Installation, error: MillError) -> list[Found]:
    """The cluster is not there to ask: what keeps this very machine's agent from running."""
    from reconciler.machine.installation import agent_pid
    from reconciler.node.attempts import attempts

    if os.geteuid() != 0 or not place.config_path.exists():
        raise error
    faults = asyncio.run(_faults(place))
    if agent_pid(place) is not None and not attempts(place.run).reason and not faults:
        raise error
    name = place.config().name
    return [Found(name, error.what, error.hint),
            *(Found(name, one.what, one.line) for one in faults)]


def _of_this_machine(place: Installation) -> list[Found]:
    from reconciler.machine.installation import refusals

    name, refused = socket.gethostname().partition(".")[0], asyncio.run(refusals(place))
    if refused and os.geteuid() != 0:
        raise refused[0]  # its rules are shown to nobody else
    return [*(Found(name, one.what, one.hint) for one in refused),
            *(Found(name, one.what, one.line) for one in asyncio.run(_faults(place)))]


async def _faults(place: Installation) -> list[Fault]:
    """What will not work on this machine once it is a node."""
    from reconciler.alarms.reasons import of_use
    from reconciler.executor.agent.curves import machine_use
    from reconciler.executor.agent.orders import Fault
    from reconciler.executor.containerd.network_wireguard import port_of
    from reconciler.machine.installation import AGENT_PORT, API_PORT, LOG_PORT, agent_pid
    from reconciler.node.looks import INGRESS, before_mill

    wanted = [] if agent_pid(place) is not None else \
        [("tcp", port) for port in (API_PORT, LOG_PORT, AGENT_PORT)]
    if not place.config_path.exists():  # a node's own Envoy and tunnels outlive its agent
        wanted += [*INGRESS, *(("udp", port_of(generation)) for generation in (1, 2))]
    use = machine_use(next(folder for folder in (place.folder, *place.folder.parents)
                           if folder.exists()))
    return [*await before_mill(f"m{place.tag}up", wanted),
            *(Fault(one.kind, one.what.removeprefix(": "), one.hint)
              for one in (of_use("", use) if use else ()))]
