"""Translating a container spec into the OCI runtime specification."""

import signal
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.errors import Unprocessable
from reconciler.executor.containerd.containers import parse_signal
from reconciler.executor.containerd.daemon import InheritedProcessLimits
from reconciler.executor.containerd.oci_runtime_spec import (
    ContainerSpec,
    ContainerUser,
    build_runtime_spec,
    cpu_quota_us,
    merge_container_env,
    resolve_container_argv,
)
from reconciler.executor.containerd.pull import compute_chain_ids
from reconciler.oci.image import ImageConfig
from tests.executor.containerd.helpers import IMAGE_CONFIG, make_spec


def make_oci_spec(
    spec: ContainerSpec | None = None, *, user: ContainerUser | None = None, cgroup_v2: bool = False
) -> dict[str, Any]:
    return build_runtime_spec(
        spec or make_spec(), user or ContainerUser(), InheritedProcessLimits(), cgroup_v2=cgroup_v2
    )


@pytest.mark.parametrize(
    ("entrypoint", "command", "args"),
    [
        (None, None, ("/entry", "a", "b")),
        (None, ("c",), ("/entry", "c")),
        (None, (), ("/entry",)),
        (("/mine",), None, ("/mine",)),
        (("/mine", "x"), ("c",), ("/mine", "x", "c")),
        ((), ("c",), ("c",)),
    ],
)
def test_command_replaces_cmd_and_entrypoint_replaces_both(
    entrypoint: tuple[str, ...] | None, command: tuple[str, ...] | None, args: tuple[str, ...]
) -> None:
    assert resolve_container_argv(IMAGE_CONFIG, entrypoint, command) == args


def test_image_without_a_command_is_rejected() -> None:
    with pytest.raises(Unprocessable, match="no command to run"):
        resolve_container_argv(ImageConfig(), None, None)


def test_spec_environment_overrides_the_image_and_path_has_a_default() -> None:
    assert merge_container_env(IMAGE_CONFIG, ("A=ours", "B="), "one") == (
        "HOSTNAME=one",
        "PATH=/own",
        "A=ours",
        "B=",
    )
    path, hostname = merge_container_env(ImageConfig(), (), "one")
    assert path.startswith("PATH=/usr/local/sbin:")
    assert hostname == "HOSTNAME=one"
    assert merge_container_env(ImageConfig(), ("PATH", "=x", "HOSTNAME=own"), "one") == (
        "HOSTNAME=own",
    )


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("ABCD"), st.text(max_size=5))))
def test_each_variable_appears_once_with_its_last_value(pairs: list[tuple[str, str]]) -> None:
    env = merge_container_env(
        ImageConfig(), tuple(f"{name}={value}" for name, value in pairs), "one"
    )
    variables = dict(pair.split("=", 1) for pair in env)
    assert len(variables) == len(env)
    assert {name: variables[name] for name in dict(pairs)} == dict(pairs)


@pytest.mark.slow
@given(st.integers(1, 1_000_000), st.integers(1 << 22, 1 << 50))
def test_cpu_and_memory_limits_match_the_spec(cpu_milli: int, memory_bytes: int) -> None:
    spec = make_spec(cpu_milli=250, cpu_max_milli=cpu_milli, memory_bytes=memory_bytes)
    resources = make_oci_spec(spec, cgroup_v2=True)["linux"]["resources"]
    cpu, memory = resources["cpu"], resources["memory"]
    assert memory == {"limit": memory_bytes, "swap": memory_bytes}
    assert cpu["shares"] >= 2
    assert cpu["quota"] / cpu["period"] == max(cpu_milli / 1000, 1), "a core to start with"
    assert cpu_quota_us(cpu_milli) / cpu["period"] == max(cpu_milli / 1000, 0.01)
    assert resources["pids"]["limit"] > 0


@pytest.mark.parametrize(
    ("cpu_milli", "weight"), [(1, 1), (250, 25), (1_000, 100), (4_000, 400), (500_000, 10_000)]
)
def test_cpu_weight_is_proportional_on_cgroup_v2(cpu_milli: int, weight: int) -> None:
    v1, v2 = (
        make_oci_spec(make_spec(cpu_milli=cpu_milli), cgroup_v2=is_v2)["linux"]["resources"]
        for is_v2 in (False, True)
    )
    assert (v1.get("unified"), v2["unified"]) == (None, {"cpu.weight": str(weight)})


def test_no_cpu_or_memory_limit_is_set_by_default() -> None:
    resources = make_oci_spec()["linux"]["resources"]
    assert "cpu" not in resources
    assert "memory" not in resources


def test_network_namespace_is_joined_if_given_and_otherwise_created() -> None:
    joined = make_oci_spec(make_spec(netns="/run/netns/x"))["linux"]
    assert {"type": "network", "path": "/run/netns/x"} in joined["namespaces"]
    fresh = make_oci_spec()["linux"]
    assert {"type": "network"} in fresh["namespaces"]
    assert "sysctl" not in fresh


def test_only_cgroup_v2_hosts_get_a_cgroup_namespace() -> None:
    def namespace_types(version: int) -> list[str]:
        linux = make_oci_spec(cgroup_v2=version == 2)["linux"]
        return [namespace["type"] for namespace in linux["namespaces"]]

    assert "cgroup" in namespace_types(2)
    assert "cgroup" not in namespace_types(1)


def test_non_root_user_has_no_effective_capabilities() -> None:
    root = make_oci_spec()["process"]["capabilities"]
    non_root = make_oci_spec(user=ContainerUser(uid=7))["process"]["capabilities"]
    assert root["effective"] == root["bounding"]
    assert "CAP_SYS_ADMIN" not in root["bounding"]
    assert non_root["effective"] == []


@pytest.mark.parametrize(
    ("name", "number"),
    [
        ("", signal.SIGTERM),
        ("SIGQUIT", signal.SIGQUIT),
        ("int", signal.SIGINT),
        ("3", signal.SIGQUIT),
        ("SIGRTMIN+3", 37),
        ("rtmin+3", 37),
        ("RTMAX-1", 63),
        ("37", 37),
        ("KILL", signal.SIGKILL),
        ("SIGNONE", signal.SIGTERM),
        ("TERM+1", signal.SIGTERM),
        ("999", signal.SIGTERM),
    ],
)
def test_stop_signal_is_parsed_and_defaults_to_sigterm(name: str, number: int) -> None:
    assert parse_signal(name) == number


def test_chain_ids_follow_the_oci_specification() -> None:
    a, b = "sha256:" + "a" * 64, "sha256:" + "b" * 64
    assert compute_chain_ids([]) == []
    assert compute_chain_ids([a]) == [a]
    # printf 'sha256:aa..aa sha256:bb..bb' | sha256sum
    assert compute_chain_ids([a, b]) == [
        a,
        "sha256:ccd722928bd92476ba1745586fed6e45a102504185ad88cd89e01ff116fd146c",
    ]
