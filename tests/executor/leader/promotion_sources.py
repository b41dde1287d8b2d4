from __future__ import annotations

from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, ReleaseGates, Source
from tests.executor.admission_harness import AdmissionHarness
from tests.executor.leader.built_images import admit_built

BUILT = 'build { args { MODE = "${var.mode}" } }'
GATES = ReleaseGates(after="staging")


def digest(number: int) -> str:
    return f"sha256:{number:064x}"


def commit(source: str, number: int, image: str = BUILT, mode: str = "fast") -> DeployRequest:
    """Return the request for a commit with a service and a task."""
    text = (
        f'variables {{ mode = "{mode}" }}\n'
        f'service "web" {{\n {image}\n port = 80\n cpu = 0.1\n}}\n'
        f'task "report" {{\n {image}\n cpu = 0.1\n}}\n'
    )
    return DeployRequest(
        files={"app.mill": text.encode(), "./": f"files{number}".encode()},
        owner=source,
        origin=DeployTrigger(kind="git", source=source, commit=f"{number:040x}"),
    )


def add_sources(harness: AdmissionHarness, gates: ReleaseGates | None = GATES) -> None:
    for source in (
        Source(name="staging", url="file:///app", environment="staging"),
        Source(name="prod", url="file:///app", gates=gates),
    ):
        harness.cluster.submit(c.PutSource(source))


async def stage(harness: AdmissionHarness, request: DeployRequest, built: str = "") -> None:
    """Deploy a commit to staging. If it needs a build, that yields the digest `built`."""
    cluster = harness.cluster
    for spec in (await harness.admission.admit(cluster.state, request)).unbuilt_specs[:1]:
        repository, _, tag = spec.image.partition("/")[2].partition(":")
        cluster.submit(
            c.PushImage(
                digest=built, size_bytes=1, repository=repository, tag=tag, nodes=("node-1",)
            )
        )
    cluster.run_deploy((await admit_built(harness, request, built)).start)
    sha = request.origin.commit
    cluster.submit(c.RecordSourcePoll(name="staging", status="synced", head=sha, applied=sha))
