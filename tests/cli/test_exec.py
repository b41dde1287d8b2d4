"""Argument parsing of `mill exec` and `mill cp`, including forms known from other tools."""

from __future__ import annotations

import click
import pytest
from msgspec.structs import replace

from reconciler.api.types.rows import AllocationRow, ReplicaCounts, ServiceRow
from reconciler.cli.commands.cp import ContainerPath, parse_copy_path
from reconciler.cli.commands.exec import choose_running_allocation, exec_in_container
from reconciler.errors import Conflict, NotFound


@pytest.mark.parametrize(
    ("command_line", "name", "command", "user"),
    [
        ("web", "web", "", ""),
        ("web -- ls -la", "web", "ls -la", ""),
        ("web ls -la", "web", "ls -la", ""),
        ("-it web sh", "web", "sh", ""),
        ("web -it -- sh -c x", "web", "sh -c x", ""),
        ("-i -t -u root web -- id -u", "web", "id -u", "root"),
        ("--user=root web id --user", "web", "id --user", "root"),
        ("web --user root -- id", "web", "id", "root"),
        ("-q web -- env -- x", "web", "env -- x", ""),
        ("--address http://127.0.0.1:1 web top -u me", "web", "top -u me", ""),
    ],
)
def test_exec_passes_options_after_the_command_to_the_command(
    command_line: str, name: str, command: str, user: str
) -> None:
    with exec_in_container.make_context("exec", command_line.split()) as context:
        assert context.params["name"] == name
        assert context.params["command"] == tuple(command.split())
        assert context.params["user"] == user


def test_exec_rejects_an_unknown_option() -> None:
    with pytest.raises(click.NoSuchOption):
        exec_in_container.make_context("exec", ["--detach", "web"])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("web:/etc/app", ContainerPath("web", "/etc/app")),
        ("web-k3x9q1:log", ContainerPath("web-k3x9q1", "log")),
        ("web:", ContainerPath("web", "/")),
        (" Web:/Etc", ContainerPath("web", "/Etc")),
        ("./web:x", "./web:x"),
        ("/a/b:c", "/a/b:c"),
        ("C:\\x", "C:\\x"),
        ("-", "-"),
    ],
)
def test_cp_path_is_in_a_container_only_if_it_starts_with_a_name(
    text: str, expected: ContainerPath | str
) -> None:
    assert parse_copy_path(text) == expected


def build_service_row(*allocations: tuple[str, str, str]) -> ServiceRow:
    rows = tuple(
        AllocationRow(
            id=id_,
            node=node,
            status=status,
            address="",
            cpu=0.1,
            memory=1,
            started_at=None,
            restarts=0,
            revision=1,
        )
        for id_, node, status in allocations
    )
    return ServiceRow(
        name="web",
        image="",
        digest="",
        revision=1,
        replicas=ReplicaCounts(1, 1),
        owner="manual",
        diverged=False,
        allocations=rows,
    )


def test_exec_prefers_the_live_revision_to_one_on_standby() -> None:
    web = build_service_row(("old", "n1", "healthy"), ("new", "n1", "healthy"))
    old, new = web.allocations
    web = replace(web, revision=2, allocations=(old, replace(new, revision=2)))
    assert choose_running_allocation(web).id == "new"
    assert choose_running_allocation(web, alloc="old").id == "old"


def test_exec_prefers_a_healthy_allocation_and_honors_filters() -> None:
    web = build_service_row(("a", "n1", "starting"), ("b", "n1", "healthy"), ("c", "n2", "healthy"))
    assert choose_running_allocation(web).id == "b"
    assert choose_running_allocation(web, node="n2").id == "c"
    assert choose_running_allocation(web, alloc="a").id == "a"
    with pytest.raises(NotFound):
        choose_running_allocation(web, alloc="x")
    with pytest.raises(Conflict, match="web has no running allocation on n3"):
        choose_running_allocation(web, node="n3")
    with pytest.raises(Conflict) as caught:
        choose_running_allocation(build_service_row(("a", "n1", "failed")))
    assert "--previous" in caught.value.hint
