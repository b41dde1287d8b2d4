"""The ports, limits, endpoints and packages in the docs match the code."""

from __future__ import annotations

import importlib
import re
import shutil
import subprocess
import tomllib
from importlib import metadata

import pytest

from reconciler.api.server import (
    app,
    audit,
    audit_log,
    auth,
    auth_rate_limit,
    request_bodies,
    uvicorn_server,
)
from reconciler.api.server.handlers import secrets
from reconciler.api.server.handlers.sources.settings import MIN_POLL_MS
from reconciler.api.server.handlers.tokens import DEFAULT_JOIN_TOKEN_TTL_MS
from reconciler.cli.commands import dev
from reconciler.cli.commands.mcp import MCP_REQUIREMENT
from reconciler.edge.dns import zone_resolver
from reconciler.edge.envoy import process, tcp_udp_ports
from reconciler.executor.agent import exec, health_probes, logfile
from reconciler.executor.builds import builder, kept_files, sandbox
from reconciler.executor.containerd import oci_runtime_spec
from reconciler.executor.leader.admission import deploy_operations, manifest_parser_pool, read_stage
from reconciler.executor.leader.agent_connections import LeaderTimings
from reconciler.executor.leader.deploy import pipeline, rollback_stage
from reconciler.executor.leader.nodes import membership
from reconciler.executor.storage import image_store
from reconciler.fsm import apply_cluster, apply_deploys, codec, images, secret_versions
from reconciler.git.reader.reader_messages import GitReadLimits
from reconciler.language import read, scanner, sops_file, source_text_and_errors, top_level_blocks
from reconciler.language.shared_limits_and_parsers import MAX_DURATION_MS
from reconciler.machine import installation as machine
from reconciler.net import wireguard
from reconciler.net.addresses import ClusterAddressPlan
from reconciler.net.netns import NodeNetworkLayout
from reconciler.oci import build_context, dockerignore, image, registry
from reconciler.pki import certificates
from reconciler.plan import resource_reservations
from reconciler.raft.settings_and_members import RaftSettings
from reconciler.version import VERSION
from tests.docs import endpoint_table
from tests.docs.pages import ROOT, find_inline_code, read_page, read_table

OPERATIONS, LANGUAGE, ARCHITECTURE = (
    "docs/reference/operations.md",
    "docs/reference/language.md",
    "docs/internals/architecture.md",
)
MACHINES, API, DEV = "docs/reference/machines.md", "docs/reference/api.md", "docs/reference/dev.md"
TROUBLESHOOTING, SECURITY, HISTORY = (
    "docs/troubleshooting/index.md",
    "docs/reference/security.md",
    "docs/reference/history.md",
)
LIMITS, RECOVERY = "docs/reference/limits.md", "docs/troubleshooting/disaster-recovery.md"
HEALTH_CHECKS = "docs/reference/health-checks.md"
_MIB = 1 << 20

FIGURES = [
    (LIMITS, f"| nodes of `mill dev` | {dev.MAX_NODES} |"),
    (
        LIMITS,
        f"| containers on a node | {resource_reservations.ADDRESSES_PER_NODE} addresses |",
    ),
    (LIMITS, f"| replicas of a service | {read_stage.MAX_REPLICAS:,} |"),
    (LIMITS, f"| processes and threads of a container | {oci_runtime_spec.MAX_PIDS:,} |"),
    (LIMITS, f"commands in the containers of a node | {exec.MAX_EXEC_SESSIONS} at once |"),
    (LIMITS, f"| layers of an image | {image.MAX_IMAGE_LAYERS} |"),
    (LIMITS, f"| body of a request | {request_bodies.MAX_BODY_BYTES // _MIB} MiB |"),
    (LIMITS, f"| a secret's value | {secrets.MAX_SECRET_VALUE_BYTES // 1024} KiB |"),
    (LIMITS, f"a node's API | {uvicorn_server.MAX_CONNECTIONS:,} |"),
    (LIMITS, f"| {tcp_udp_ports.MAX_UDP_FLOWS:,} on each node,"),
    (LIMITS, f"a node's ingress | {process.MAX_CONNECTIONS:,} |"),
    (LIMITS, f"| every {MIN_POLL_MS // 1000} s to {MAX_DURATION_MS // 86_400_000} d,"),
    (LIMITS, f"KiB and {sops_file.MAX_SOPS_VALUES:,} values |"),
    (LIMITS, f"| a layer | {image_store.MAX_BLOB_BYTES >> 30} GiB |"),
    (LIMITS, f"| an image's manifest | {registry.MAX_MANIFEST_BYTES // _MIB} MiB |"),
    (LIMITS, f"| images in the cluster | {images.MAX_IMAGES:,} |"),
    (LIMITS, f"| uploads to a node at once | {image_store.MAX_CONCURRENT_UPLOADS};"),
    (
        LIMITS,
        f"| {build_context.MAX_CONTEXT_BYTES // _MIB} MiB in "
        f"{build_context.MAX_CONTEXT_FILES:,} files |",
    ),
    (LIMITS, f"and {sandbox.MAX_MEMORY_BYTES >> 30} GiB at most |"),
    (LIMITS, f"up to {sandbox.MAX_CACHE_PERCENT}% of it is cache"),
    (LIMITS, f"| {kept_files.MAX_LISTINGS_BYTES // _MIB} MiB on each node;"),
    (LIMITS, f"KiB and {dockerignore.MAX_IGNORE_PATTERNS:,} rules |"),
    (LIMITS, f"| a build's duration | {builder.BUILD_TIMEOUT_S / 60:g} minutes |"),
    (LIMITS, f"entry in the log | {codec.MAX_COMMAND_BYTES // 1024} KiB"),
    (LIMITS, f"wait up to {deploy_operations.QUEUE_TIMEOUT_S / 60:g} min"),
    (LIMITS, f"at least the last {apply_cluster.MIN_RETAINED_DEPLOYS} |"),
    (LIMITS, f"at least {apply_cluster.MIN_RETAINED_EVENTS:,} |"),
    (LIMITS, f"| revisions of a service | {apply_deploys.RETAINED_REVISIONS} |"),
    (LIMITS, f"| versions of a secret | {secret_versions.RETAINED_SECRET_VERSIONS},"),
    (
        LIMITS,
        f"| journal until the next snapshot | {RaftSettings.snapshot_bytes // _MIB} MiB, "
        f"or {RaftSettings.snapshot_entries:,} entries |",
    ),
    (
        LIMITS,
        f"| {GitReadLimits().files:,}; {GitReadLimits().total_bytes // _MIB} MiB; "
        f"{GitReadLimits().fetched_bytes // _MIB} MiB; {GitReadLimits().cpu_s} s |",
    ),
    (TROUBLESHOOTING, f"After {LeaderTimings().node_down_timeout_s:g} s without a heartbeat"),
    (
        TROUBLESHOOTING,
        "waits {:g}, {:g} and {:g} s before the first three restarts, and then {:g} s".format(
            *LeaderTimings().restart_backoff_s
        ),
    ),
    (TROUBLESHOOTING, f"A deploy waits {pipeline.EDGE_CONFIRM_TIMEOUT_S:g} s for the Envoy"),
    (TROUBLESHOOTING, f"did not stop within {rollback_stage.ROLLBACK_TIMEOUT_S:g} s"),
    (LIMITS, f"{len(logfile.LOG_FILE_NAMES)} files of {logfile.MAX_FILE_BYTES // _MIB} MiB"),
    (LIMITS, f"A line over {logfile.MAX_LINE_BYTES // 1024} KiB is split"),
    (SECURITY, f"It lasts {certificates.IDENTITY_VALIDITY_DAYS} days"),
    (SECURITY, f"lasts {certificates.CA_VALIDITY_DAYS // 365} years"),
    (MACHINES, f"once it is `down` ({LeaderTimings().node_down_timeout_s:g} s)"),
    (RECOVERY, f"After {LeaderTimings().node_down_timeout_s:g} s the lost nodes are `down`"),
    (SECURITY, f"VXLAN (id {wireguard.VXLAN_ID}, UDP {wireguard.VXLAN_PORT})"),
    (MACHINES, "`{}`, `{}`, `{}` and `{}`".format(*ClusterAddressPlan().all_networks)),
    (MACHINES, f"Ports {machine.HTTP_PORT} and {machine.HTTPS_PORT} of every machine"),
    (OPERATIONS, f"A node's directory is `{machine.DEFAULT_DATA_DIR}`"),
    (OPERATIONS, f"it is `{machine.NodeInstallation().run_dir}/`"),
    (HISTORY, f"the newest {audit_log.MAX_FILES * audit_log.MAX_FILE_BYTES // _MIB} MiB"),
    (
        HISTORY,
        f"Files of {audit_log.MAX_FILE_BYTES // _MIB} MiB "
        f"that are over {audit_log.RETENTION_DAYS} days",
    ),
    (API, f"{audit.MAX_FIELD_CHARS} characters of it are kept"),
    (API, f"more than {auth_rate_limit.AUTH_FAILURE_BURST} wrong tokens at once from one address"),
    (LIMITS, f"| files of a manifest | {source_text_and_errors.MAX_FILES:,} |"),
    (LIMITS, f"| one file | {source_text_and_errors.MAX_FILE_BYTES // 1024} KiB |"),
    (LIMITS, f"| all files together | {source_text_and_errors.MAX_MANIFEST_BYTES // _MIB} MiB |"),
    (LIMITS, f"| services; tasks; variables | {read.MAX_SERVICES:,} each |"),
    (LIMITS, f"| nesting | {scanner.MAX_NESTING} |"),
    (
        LIMITS,
        f"| {scanner.MAX_TOKENS:,} a file, {top_level_blocks.MAX_MANIFEST_TOKENS:,} together |",
    ),
    (
        HEALTH_CHECKS,
        "{}, {}, {} and {} ms after the start".format(*health_probes.INITIAL_PROBE_TIMES_MS),
    ),
    (HEALTH_CHECKS, f"most {health_probes.EAGER_INTERVAL_MS} ms apart"),
    (
        LANGUAGE,
        f"{manifest_parser_pool.MAX_MEMORY_BYTES >> 30} GiB of memory and "
        f"{manifest_parser_pool.MAX_CPU_S:g} s of",
    ),
    ("docs/reference/upgrading.md", f"./mill_{VERSION}_amd64.deb && apt-mark hold mill"),
    ("docs/reference/networking.md", f"a TTL of {zone_resolver.TTL_S} s"),
    (ARCHITECTURE, f"`{ClusterAddressPlan().service_network}`"),
    (ARCHITECTURE, NodeNetworkLayout("t", "node-2", 2).gateway + "/24"),
    (ARCHITECTURE, NodeNetworkLayout("t", "node-2", 2).overlay_address),
]


@pytest.mark.parametrize(("path", "phrase"), FIGURES)
def test_documented_figure_matches_code(path: str, phrase: str) -> None:
    assert phrase in " ".join(read_page(path).split()), f"{path} does not say: {phrase}"


def test_documented_dev_ports_match_code() -> None:
    rows = read_table(DEV, "port", "what")
    documented = {int(row["port"]): row["what"] for row in rows}
    assert set(documented) == set(dev.PORT_ROLES_BY_OFFSET)
    for offset, purpose in dev.PORT_ROLES_BY_OFFSET.items():
        assert purpose.lower() in documented[offset].lower()
    (base,) = [
        option.default for option in dev.run_dev_cluster.params if option.name == "base_port"
    ]
    assert f"--base-port {base}" in read_page(DEV)


def test_documented_machine_ports_match_code() -> None:
    documented = {
        port for row in read_table(MACHINES, "port", "for") for port in row["port"].split(", ")
    }
    tcp = {machine.API_PORT, machine.LOG_PORT, machine.AGENT_PORT}
    udp = {wireguard.VXLAN_PORT, *wireguard.PORTS_BY_PARITY}
    assert documented == {f"{port}/tcp" for port in tcp} | {f"{port}/udp" for port in udp}


def test_documented_voter_counts_match_membership_rules() -> None:
    rows = {row["nodes"]: row for row in read_table(MACHINES, "nodes", "voters")}
    many, last = "6 to 20", 20
    assert list(rows) == ["1", "2", "3", "4", "5", many]
    for nodes in range(1, last + 1):
        row = rows.get(str(nodes), rows[many])
        voters = membership.desired_voter_count(nodes)
        assert row["voters"] == str(voters)
        assert row["voters that may be lost at once"].partition(":")[0] == str((voters - 1) // 2)


def test_documented_join_token_lifetime_and_voter_replacement_delay_match_code() -> None:
    assert DEFAULT_JOIN_TOKEN_TTL_MS == 3_600_000
    assert "A token is valid for an hour and for its number of uses" in read_page(MACHINES)
    assert membership.VOTER_REPLACE_DELAY_MS == 60_000
    assert "down for more than a minute" in " ".join(read_page(MACHINES).split())


def test_api_page_lists_exactly_the_served_endpoints() -> None:
    page = endpoint_table.PAGE.read_text()
    assert page == endpoint_table.render_page(page), "run: python -m tests.docs.endpoint_table"


HANDLER_MODULES = {
    ".".join(file.relative_to(ROOT).with_suffix("").parts): file
    for file in (ROOT / "reconciler/api/server/handlers").rglob("[a-z]*.py")
}


def test_endpoints_of_every_handler_module_are_served() -> None:
    for module, file in HANDLER_MODULES.items():
        calls = getattr(importlib.import_module(module), "CALLS", ())
        assert set(calls) <= set(app.CALLS), f"api/server/app.py lacks the CALLS of {file.name}"


def test_every_handler_has_an_endpoint() -> None:
    served = {(call.handler.__module__, call.handler.__name__) for call in app.CALLS}
    handlers = {
        (module, name)
        for module, file in HANDLER_MODULES.items()
        for name in re.findall(
            r"^async def ([a-z]\w*)\(\s*_?ctx: RequestContext(?:,?\s*\)|, _?call: \w*calls\.)",
            file.read_text(),
            re.MULTILINE,
        )
    }
    assert len(handlers) > len(served) / 2, "the pattern no longer matches the handlers"
    assert not handlers - served, f"no Endpoint in CALLS for {sorted(handlers - served)}"


def test_documented_permissions_match_permission_table() -> None:
    headings = ("no token", "`read`", "`deploy` for some services", "`deploy`", "`admin`")
    access_levels: tuple[auth.AccessLevel, ...] = ("nothing", "read", "bound", "deploy", "admin")
    documented = {
        row["may"]: [row[heading] for heading in headings]
        for row in read_table(SECURITY, "may", "no token")
    }
    assert documented == {
        permission.description: [
            "—"
            if access not in permission.granted_to
            else "for these"
            if access == "bound" and permission.own_services_only
            else "yes"
            for access in access_levels
        ]
        for permission in auth.PERMISSIONS.values()
    }


# -- packages -------------------------------------------------------------------------------------

PROJECT = tomllib.loads(read_page("pyproject.toml"))["project"]


def _package_names(requirements: list[str]) -> list[str]:
    return [re.split(r"[=<>~!]", requirement)[0] for requirement in requirements]


def test_documented_dependencies_match_project_and_installed_versions() -> None:
    rows = read_table("docs/dependencies.md", "package", "version")
    documented = {find_inline_code(row["package"])[0]: row["version"] for row in rows}
    assert list(documented) == list(dict.fromkeys(_package_names(PROJECT["dependencies"])))
    lock = read_page("requirements.lock")
    for package, version in documented.items():
        assert metadata.version(package) == version
        assert f"{package}=={version}" in lock


def test_mcp_extra_is_documented_and_pinned_to_locked_version() -> None:
    (row,) = read_table("docs/dependencies.md", "package", "version", "## For `mill mcp`")
    pinned = f"{find_inline_code(row['package'])[0]}=={row['version']}"
    assert PROJECT["optional-dependencies"]["mcp"] == [pinned] == [MCP_REQUIREMENT]
    assert f"\n{pinned} " in read_page("requirements.lock")


def test_documented_dev_dependencies_match_project() -> None:
    rows = read_table("docs/dependencies.md", "package", "why", "## For tests and checks")
    documented = [name for row in rows for name in find_inline_code(row["package"])]
    assert sorted(documented) == sorted(_package_names(PROJECT["optional-dependencies"]["dev"]))


def _list_make_packages(variable: str) -> set[str]:
    """Return the packages of a list in the Makefile, including conditional ones."""
    (value,) = re.findall(rf"(?m)^{variable} :?= (.+)$", read_page("Makefile"))
    words = re.sub(r"\$\(if .*,(.*)\)", r"\1", value).split()
    nested = [_list_make_packages(name) for name in re.findall(r"\$\((\w+)\)", value)]
    return {word for word in words if re.fullmatch(r"[\w.-]+", word)}.union(*nested)


def test_documented_debian_packages_match_makefile() -> None:
    rows = read_table("docs/dependencies.md", "package", "why", "## Debian packages")
    documented = [name for row in rows for name in find_inline_code(row["package"])]
    assert sorted(documented) == sorted({"python3-venv", *_list_make_packages("TEST_PACKAGES")})


def test_every_debian_package_of_the_soak_is_documented() -> None:
    rows = read_table("docs/dependencies.md", "package", "why", "## For `make soak`")
    documented = {name for row in rows for name in find_inline_code(row["package"])}
    packages = _list_make_packages("SOAK_PACKAGES") - _list_make_packages("TEST_PACKAGES")
    assert "postgresql" in packages
    assert packages - documented == set()


def test_dependency_is_imported_only_where_documented() -> None:
    modules = {
        "python-hcl2": "hcl2",
        "lark": "lark",
        "dulwich": "dulwich",
        "pysyncobj": "pysyncobj",
        "starlette": "starlette",
        "uvicorn": "uvicorn",
        "python-multipart": "python_multipart",
        "httpx": "httpx",
        "grpcio": "grpc",
        "watchfiles": "watchfiles",
        "apscheduler": "apscheduler",
        "click": "click",
        "rich": "rich",
        "dnspython": "dns",
        "cryptography": "cryptography",
        "pyroute2": "pyroute2",
        "pyyaml": "yaml",
    }
    imported = {
        str(path.relative_to(ROOT)): set(
            re.findall(r"^ *(?:lazy )?(?:from|import) (\w+)", path.read_text(), re.MULTILINE)
        )
        for path in (ROOT / "reconciler").rglob("*.py")
    }
    for row in read_table("docs/dependencies.md", "package", "version"):
        module = modules.get(find_inline_code(row["package"])[0])
        if module is None:
            continue
        allowed_paths = find_inline_code(row["used in"])
        for source_path, names in imported.items():
            if module in names:
                assert source_path.startswith(tuple(allowed_paths)), (
                    f"{source_path} imports {module}; allowed only in {allowed_paths}"
                )


# -- the systemd unit -----------------------------------------------------------------------------


def test_systemd_unit_passes_systemd_analyze() -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not installed here")
    command = re.findall(
        r"^ExecStart=(.+)$", read_page("docs/reference/mill.service"), re.MULTILINE
    )
    assert command == ["/usr/bin/env /opt/mill/.venv/bin/mill agent"]
    result = subprocess.run(
        ["systemd-analyze", "verify", str(ROOT / "docs/reference/mill.service")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert "mill.service" not in result.stderr


@pytest.mark.parametrize(
    "line",
    [
        "KillMode=process",
        "Delegate=yes",
        "Restart=on-failure",
        "After=network-online.target",
        "RequiresMountsFor=/var/lib/mill",
        "WatchdogSec=",
    ],
)
def test_systemd_unit_keeps_containers_running_and_restarts(line: str) -> None:
    assert any(
        unit_line.startswith(line)
        for unit_line in read_page("docs/reference/mill.service").split("\n")
    )
