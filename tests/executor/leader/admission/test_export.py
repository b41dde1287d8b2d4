"""An export plans without a change, and is not refused as another stack."""

from __future__ import annotations

import random
import re

import pytest
from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.executor.leader.admission.change_requests import RemovalRequest
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, HostFolder
from reconciler.language.formatter import format_manifest
from reconciler.language.read import ManifestReadResult, read_manifest
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.language.spec import HealthCheckSpec, Volume, VolumeBackupSpec
from reconciler.language.top_level_blocks import SyntaxTreeCache, find_referenced_files
from reconciler.plan.manifest_export import export_projects
from tests.edge.hosts import FakePublicCa
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.helpers import record_push
from tests.language.random_manifests import (
    FILES,
    SCHEMAS,
    Line,
    generate_block,
    list_goals,
    remove_statements,
)
from tests.plan.cluster import PlanningCluster, make_routes, make_service
from tests.support.fuzz import EXAMPLE_MULTIPLIER

pytestmark = pytest.mark.asyncio(loop_scope="session")

MIN_SEEDS = 20 * EXAMPLE_MULTIPLIER
CERTIFICATE = FakePublicCa().issue("service.example.com")
PROJECTS = ("", "photos", "a-project-with-a-rather-long-name")


def export(harness: AdmissionHarness, project: str = "") -> dict[str, bytes]:
    return {item.name: item.files for item in export_projects(harness.cluster.state)}[project]


async def list_changes(harness: AdmissionHarness, files: dict[str, bytes]) -> list[object]:
    """Return what `mill deploy --prune` of these files, in a new directory, would change."""
    contexts = {name: data for name, data in FILES.items() if name.endswith("/")}
    request = DeployRequest(files=files | contexts, prune=True, directory="out", privileged=True)
    admitted = await harness.admission.admit(harness.cluster.state, request)
    assert not admitted.view.takeovers
    start = admitted.start
    changes = (*start.changes, *start.tasks, *start.alarms, *start.log_exports)
    return [change for change in changes if change.action != "unchanged"]


def generate_manifest(rng: random.Random, project: str, image: str, goals: set[str]) -> list[Line]:
    header = ['variables { color = "$${red}" }', 'secret "new" { generate = 32 }']
    if project:
        header += [f'project = "{project}"', 'global_volumes = ["common"]']
        header += ['global_secrets = ["shared", "npm"]']
    header += [f'service "{name}" {{ image = "{image}"; port = 80 }}' for name in ("api", "sso")]
    lines = [Line(0, text) for text in header]
    for kind in ("service", "task", "alarm", "log_export"):
        name = kind.replace("_", "-")
        body = list(generate_block(rng, kind, name, goals))
        body = [line for line in body if line.covers != f"{kind}.image"]
        if "image" in SCHEMAS[kind].attributes and not any(line.text == "build {" for line in body):
            body.insert(0, Line(1, f'image = "{image}"', f"{kind}.image"))
        lines += [Line(0, f'{kind} "{name}" {{'), *body]
    return lines


def prepare_cluster(harness: AdmissionHarness, reading: ManifestReadResult) -> None:
    """Give a new cluster all that a valid manifest refers to."""
    harness.cluster = PlanningCluster()
    harness.cluster.add_node("node-1", 1, 64_000)
    harness.cluster.submit(c.LabelNode("node-1", "gpu"))
    for name in {item.name for item in reading.references if item.kind == "secret"} - {"new"}:
        harness.set_secret(reading.project.secret_name(name), "user:never-exported")
    harness.set_secret(reading.project.secret_name("app") + ".crt", CERTIFICATE.chain)
    harness.set_secret(reading.project.secret_name("app") + ".key", CERTIFICATE.key)
    names = tuple(map(reading.project.workload_name, ("service", "task")))
    harness.cluster.submit(
        c.RegisterHostFolder(
            HostFolder(name="media", path="/mnt/media", nodes=("node-1",), workloads=names)
        )
    )
    for spec in reading.specs_in_source_order():
        if spec.build:
            record_push(harness, "mill.built", spec.image.partition(":")[2], "sha256:" + "1" * 64)
            record_push(harness, f"mill.folder/{spec.build.content}", "", "sha256:" + "2" * 64)


async def deploy_accepted_lines(harness: AdmissionHarness, lines: list[Line]) -> list[Line]:
    """Remove statements until a cluster admits the manifest, deploy it, and return its lines."""
    trees = SyntaxTreeCache()
    while True:
        files = FILES | {"shop.mill": "\n".join(line.text for line in lines).encode()}
        used = {item.path for item in find_referenced_files(files, {}, trees)}
        files = {name: data for name, data in files.items() if name in (*used, "shop.mill")}
        try:
            reading = read_manifest(files, {}, trees)
            reading.require_valid()
            prepare_cluster(harness, reading)
            request = DeployRequest(files=files, directory="shop", privileged=True)
            admitted = await harness.admission.admit(harness.cluster.state, request)
            break
        except InvalidManifestError as error:
            # An attribute's error often causes one of its block, which then ends too.
            numbers = [item.line for item in error.problems if item.file == "shop.mill"]
            attributes = [n for n in numbers if not lines[n - 1].text.endswith("{")]
            if not numbers:
                raise
            lines = remove_statements(lines, attributes or numbers)
    tasks = tuple(replace(change, run="", node="") for change in admitted.start.tasks)
    harness.execute(replace(admitted, start=replace(admitted.start, tasks=tasks)))
    return lines


@pytest.mark.slow
async def test_export_of_every_attribute_plans_without_a_change(harness: AdmissionHarness) -> None:
    harness.push("exported", "1")
    goals = list_goals()
    for seed in range(MIN_SEEDS * 3):
        if seed >= MIN_SEEDS and not goals:
            break
        project = PROJECTS[seed % len(PROJECTS)]
        lines = generate_manifest(
            random.Random(seed), project, f"{harness.host}/exported:v1", goals
        )
        for line in await deploy_accepted_lines(harness, lines):
            goals -= {line.covers, line.text}
        files = export(harness, project)
        assert await list_changes(harness, files) == [], f"seed {seed}"
        assert format_manifest(files["shop.mill"].decode()) == files["shop.mill"].decode()
        assert not any(b"never-exported" in data for data in files.values())
    assert not goals, f"random_manifests.py needs valid values for {sorted(goals)}"


async def test_specs_of_earlier_releases_plan_without_a_change(harness: AdmissionHarness) -> None:
    """They lack the seccomp profile, the CPU's origin, `keep_daily` and the stated defaults."""
    volume = Volume(name="data", path="/data", size_bytes=10**9, backup=VolumeBackupSpec())
    old = make_service(
        "old", cpu_milli=250, volumes=(volume,), watch_ms=1000, requests_standby=False
    )
    health = HealthCheckSpec(kind="http", path="/")
    restored = make_service(
        "web", health=health, routes=make_routes("b.test"), restored_probe_host="a.test"
    )
    harness.cluster.deploy(old, restored)
    files = export(harness)
    assert await list_changes(harness, files) == []
    assert not re.search(rb"seccomp|stop_timeout|standby|0\.25", files["app.mill"])


async def test_export_unites_stacks_but_a_changed_twin_is_refused(
    harness: AdmissionHarness,
) -> None:
    for directory, names in (("shop", ("web", "gone")), ("blog", ("blog",))):
        text = "".join(map(service_manifest, names))
        request = DeployRequest(files={f"{directory} 1.mill": text.encode()}, directory=directory)
        harness.execute(await harness.admission.admit(harness.cluster.state, request))
    removal = RemovalRequest(("gone",), DeployTrigger())
    harness.execute(await harness.admission.admit(harness.cluster.state, removal))
    files = export(harness)
    assert list(files) == ["app.mill"]
    assert await list_changes(harness, files) == []
    other_image = files["app.mill"].replace(b"/x@", b"/y@", 1)
    one_more = files["app.mill"] + service_manifest("new").encode()
    for text in (other_image, one_more):
        with pytest.raises(MillError, match="another stack"):
            await list_changes(harness, {"app.mill": text})


async def test_large_export_is_split_and_no_file_hides_the_others(
    harness: AdmissionHarness,
) -> None:
    for name in ("mill", "b", "c", "d"):
        text = service_manifest(name, extra=f'env {{ A = "{"é" * 60_000}" }}')
        files = {"mill.mill" if name == "mill" else "x.mill": text.encode()}
        request = DeployRequest(files=files)
        harness.execute(await harness.admission.admit(harness.cluster.state, request))
    files = export(harness)
    assert sorted(files) == ["app.mill", "x-2.mill", "x-3.mill", "x.mill"]
    assert await list_changes(harness, files) == []
