"""The resolver files and host names of containers, which inherit the host's DNS settings."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from reconciler.executor.agent.container_runtime import (
    build_resolv_conf_options_line,
    build_resolv_conf_search_line,
    write_resolver_files,
)
from reconciler.executor.containerd.oci_runtime_spec import BindMount
from reconciler.executor.leader.container_start_request import alloc_start_request
from reconciler.language.spec import PreviewOriginalName
from tests.fsm.machine import make_cluster, make_service


@pytest.mark.parametrize(
    ("host_config", "search", "options"),
    [
        ("nameserver 10.0.0.2\n", "search mill\n", "options timeout:5 attempts:3\n"),
        (
            "search corp.example lab.example\noptions ndots:2 timeout:30 rotate edns0\n",
            "search mill corp.example lab.example\n",
            "options timeout:5 attempts:3 ndots:2 edns0\n",
        ),
        (
            "domain a.example\nsearch b.example\noptions\noptions trust-ad\n",
            "search mill b.example\n",
            "options timeout:5 attempts:3 trust-ad\n",
        ),
        ("search .\noptions ndots:x debug\n", "search mill\n", "options timeout:5 attempts:3\n"),
    ],
)
def test_search_domains_and_name_options_are_inherited_but_not_timeouts(
    tmp_path: Path, host_config: str, search: str, options: str
) -> None:
    file = tmp_path / "resolv.conf"
    file.write_text(host_config)
    assert (build_resolv_conf_search_line(file), build_resolv_conf_options_line(file)) == (
        search,
        options,
    )
    assert (
        build_resolv_conf_search_line(tmp_path / "none"),
        build_resolv_conf_options_line(tmp_path / "none"),
    ) == (
        "search mill\n",
        "options timeout:5 attempts:3\n",
    )


@pytest.mark.parametrize("read_only", [False, True])
def test_resolver_files_are_world_readable_regardless_of_umask(
    tmp_path: Path, read_only: bool
) -> None:
    old_umask = os.umask(0o077)  # as a systemd unit may set for the agent
    try:
        binds = write_resolver_files(
            tmp_path / "f/web-1", "10.77.1.1", ("mq.a", "web-1"), "10.77.1.9", read_only=read_only
        )
    finally:
        os.umask(old_umask)
    assert binds == tuple(
        BindMount(str(tmp_path / "f/web-1" / name), f"/etc/{name}", read_only)
        for name in ("resolv.conf", "hosts", "hostname")
    )
    assert {Path(bind.source).stat().st_mode & 0o777 for bind in binds} == {0o644}
    assert "10.77.1.9 mq.a mq web-1\n" in (tmp_path / "f/web-1/hosts").read_text()


@pytest.mark.parametrize(
    ("fields", "hostname"),
    [
        ({}, "mq"),
        ({"hostname": "rabbit.shop"}, "rabbit.shop"),
        ({"replicas": 2}, ""),
        ({"preview_alias": PreviewOriginalName("branch", "queue")}, "queue"),
    ],
)
def test_single_replica_has_stable_hostname_and_multiple_replicas_do_not(
    fields: dict[str, object], hostname: str
) -> None:
    machine = make_cluster(nodes=1)
    for tag in ("v1", "v2"):
        deploy = machine.deploy(make_service("mq", image=f"mq:{tag}", **fields))
        allocs = list(machine.state.allocs_of_deploy(deploy))
        assert allocs
        requests = [alloc_start_request(machine.state, alloc, term=1) for alloc in allocs]
        assert {request.hostname for request in requests if request} == {hostname}
