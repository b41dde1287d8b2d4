"""No call shows a limited token a value of a workload that it does not cover.

Each private place of the project `clinic` has a marker. The calls come from the API's declarations.
"""

from __future__ import annotations

import ast
import itertools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from msgspec.structs import replace

import reconciler.executor
from reconciler.api.server.app import CALLS
from reconciler.fsm import commands as c
from tests.releases.user import User, send_request
from tests.side_effects.outside import Registry, running_cluster
from tests.side_effects.world import REPOSITORY, World

pytestmark = pytest.mark.slow

MARKER_RE = re.compile(r"private-([a-z]+)", re.IGNORECASE)
CLINIC = """project = "clinic"
variables { key = "" }
service "web" {
  image      = "registry.test/app:1"
  port       = 80
  entrypoint = ["run", "private-entrypoint-1"]
  command    = ["serve", "private-command-1"]
  env_file   = ".env"
  env { KEY = var.key; A = "private-env-1" }
  file "/etc/app.conf" { content = "private-file-1" }
  health { command = ["private-check-1"]; interval = "1s"; deadline = "5s" }
  route "clinic.example.com" {
    request_headers { X-Key = "private-header-1" }
  }
  bake = "100ms"
}
service "site" {
  build {
    context = "site"
    args { TOKEN = "private-arg-1" }
  }
  volume "data" {
    path = "/data"
    size = "1Gi"
    backup { command = ["dump", "private-dump-1"]; restore_command = ["load"] }
  }
  QUICK
}
task "migrate" {
  image   = "registry.test/app:1"
  run     = "before"
  command = ["migrate", "private-task-1"]
}
"""
BLOG = 'project = "blog"\nservice "wiki" { image = "registry.test/app:1"; QUICK }\n'
PLACES = {*MARKER_RE.findall(CLINIC), "dotenv", "variable", "output", "run", "exec"}
THIEF = """variables { key = "" }
service "wiki-blog" { image = "registry.test/app:1"; env { A = var.key } }
service "web-clinic" { image = "registry.test/app:1" }
"""
LIMITS = (
    "--project blog",
    "--project blog --environment production",
    "--role deploy --service wiki-blog",
)

MANIFESTS = [{"files": {"a.mill": text}} for text in (THIEF, BLOG)]
BODIES: dict[str, list[Any]] = {
    "/v1/plan": MANIFESTS,
    "/v1/plan/base": MANIFESTS,
    "/v1/rehearse": [],  # it takes seconds, and starts from a plan
    "/v1/services/{name}/rehearse": [],
    "/v1/sources/{name}/plan": [None],
    "/v1/cluster-file/plan": [{"name": "cluster.mill", "text": ""}],
    "/v1/session": [],  # it returns only a link
}
"""The requests of each reading call that is no GET."""
QUERIES = {
    "/v1/status": ["alarms=true", "at={index}"],
    "/v1/events": ["limit=1000", "deploy={id}"],
    "/v1/why/{name}": ["field=env.A", "field=command"],
    "/v1/services/{name}/rollback": ["to=1"],
    "/v1/tasks": ["all=true"],
    "/v1/plan": ["environment=staging"],
    "/v1/plan/base": ["environment=staging"],
    "/v1/cluster-file/plan": [],
}


class Clinic(World):
    """A project that has been released, hotfixed and rolled back, and has failed."""

    def set_up(self) -> None:
        self.print_from_failed_checks("private-output")
        self.write({"blog/blog.mill": BLOG, "shop/site/Dockerfile": "FROM registry.test/base:1\n"})
        self.write_version(1)
        self.push("Add the clinic")
        source = f"{REPOSITORY} --path shop --var key=private-variable-1"
        self.run("mill volume store /backups", "mill deploy ../blog", f"mill git add prod {source}")
        self.run(f"mill git add staging {source} --environment staging --suspended")
        for version in (2, 3):
            self.write_version(version)
            self.push("Change the clinic")
            self.run("mill git sync prod")
        self.run("mill git rollback prod", "mill git resume prod")
        self.run("mill git set prod --var key=private-variable-2")
        self.write_version(4)
        self.run("mill deploy --yes", "mill spawn web-clinic -- true private-run")
        self.write_version(5, "1-sick")
        self.push("Break the clinic")
        self.run("mill git sync prod", may_fail=True)
        self.cluster.wait(30)
        alloc = next(iter(self.state.active_allocs_of_service("web-clinic")))
        self.cluster.loop.run(
            self.ledger.propose_command(
                c.RecordExec(container=alloc.id, node=alloc.node, by="root", command="private-exec")
            )
        )
        for runtime in self.cluster.runtimes.values():
            runtime.is_serving = lambda request: request.service != "web-clinic"
        self.cluster.wait(40)
        self.past_index = self.state.index

    def write_version(self, number: int, tag: str = "1") -> None:
        manifest = re.sub(r"(private-\w+)-1", rf"\1-{number}", CLINIC)
        manifest = manifest.replace("app:1", f"app:{tag}", 1)
        self.write({"shop/app.mill": manifest, "shop/.env": f"B=private-dotenv-{number}\n"})

    def print_from_failed_checks(self, text: str) -> None:
        for runtime in self.cluster.runtimes.values():

            def get_target(request: Any, get: Any = runtime.get_health_probe_target) -> Any:
                target = get(request)

                async def run(*arguments: Any) -> tuple[int, str]:
                    return (await target.run(*arguments))[0], text

                return replace(target, run=run)

            runtime.get_health_probe_target = get_target

    @property
    def ledger(self) -> Any:
        return self.cluster.processes[self.cluster.log.leader].node.ledger

    @property
    def state(self) -> Any:
        return self.ledger.state

    def iter_requests(self) -> Iterator[tuple[str, str, Any]]:
        state = self.state
        names = ["web-clinic", "site-clinic", "migrate-clinic", "prod", "staging", "data-clinic"]
        values = {
            "name": [*names, "clinic.example.com"],
            "id": [*state.deploys, *state.runs, "migrate-clinic", "now"],
            "commit": [state.sources["prod"].head],
            "index": [self.past_index],
        }
        for call in CALLS:
            if call.role != "read" or call.public or call.method == "DELETE":
                continue
            bodies = [None] if call.method == "GET" else BODIES[call.path]
            for query, body in itertools.product(["", *QUERIES.get(call.path, ())], bodies):
                template = f"{call.path}?{query}"
                fields = re.findall(r"{(\w+)}", template)
                for chosen in itertools.product(*map(values.get, fields)):
                    yield (
                        call.method,
                        template.format(**dict(zip(fields, chosen, strict=True))),
                        body,
                    )

    def read_everything(self, options: str) -> dict[str, httpx.Response]:
        """Return the response of each reading call and of each page to a new token."""
        token = self.reader.read_json(f"mill token create {options}")["token"]
        url = self.cluster.leader_url
        responses = {}
        for method, path, body in self.iter_requests():
            headers = {"authorization": f"Bearer {token}"}
            request = httpx.Request(method, url + path, headers=headers, json=body)
            responses[f"{method} {path} {json.dumps(body)}"] = send_request(self.cluster, request)
        user = User(self.cluster, "user", token, uses_follower=False)
        pages = ["/"]
        for page in pages:
            responses[page] = user.fetch_page(page)
            links = re.findall(r'href="(/[\w/.-]*)"', responses[page].text)
            pages += [link for link in dict.fromkeys(links) if link not in pages]
        return responses


@pytest.fixture(scope="module")
def clinic(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Clinic]:
    registry = Registry()
    with running_cluster(tmp_path_factory.mktemp("clinic"), registry) as cluster:
        clinic = Clinic(cluster, registry)
        clinic.set_up()
        yield clinic


def find_markers(responses: dict[str, httpx.Response]) -> dict[str, set[str]]:
    found = {name: {*MARKER_RE.findall(response.text)} for name, response in responses.items()}
    return {name: places for name, places in found.items() if places}


@pytest.fixture(scope="module")
def readers_view(clinic: Clinic) -> dict[str, httpx.Response]:
    return clinic.read_everything("--role read")


def test_role_read_sees_each_marker(readers_view: dict[str, httpx.Response]) -> None:
    assert set().union(*find_markers(readers_view).values()) == PLACES


@pytest.mark.parametrize("limit", LIMITS)
def test_other_token_sees_no_marker_but_the_same_names_and_statuses(
    clinic: Clinic, readers_view: dict[str, httpx.Response], limit: str
) -> None:
    responses = clinic.read_everything(limit)
    assert find_markers(responses) == {}
    refused = {
        name.partition("?")[0].partition("/v1/")[2].partition("/")[0]
        for name, response in responses.items()
        if name.startswith("GET") and response.status_code != readers_view[name].status_code
    }
    assert refused == {"logs", "receipts"}
    settings = responses["GET /v1/services/web-clinic/manifest? null"].json()["settings"]
    assert (settings["env.A"], settings["port"]) == ("(hidden)", "80")
    assert settings["image"].startswith("registry.test/app:1")
    assert "exited with code 1" in responses["GET /v1/services/web-clinic? null"].text


def test_projects_own_token_sees_what_the_role_read_sees(
    clinic: Clinic, readers_view: dict[str, httpx.Response]
) -> None:
    own = find_markers(clinic.read_everything("--project clinic"))
    assert {
        name: places - own.get(name, set())
        for name, places in find_markers(readers_view).items()
        if places - own.get(name, set())
    } == {}


def test_container_stays_with_its_project_after_another_has_taken_its_name(clinic: Clinic) -> None:
    def declare(project: str, name: str) -> str:
        clinic.write(
            {f"reuse-{project}/a.mill": BLOG.replace("blog", project).replace("wiki", name)}
        )
        return f"mill deploy ../reuse-{project}"

    name = "web-bike-shop"
    clinic.run(declare("shop", "web-bike"), f"mill spawn {name} -- true private-run")
    first, second = (clinic.create_user("a", f"--project {p}") for p in ("shop", "bike-shop"))
    state = clinic.state
    (alloc,) = (item.id for item in state.allocations.values() if item.service == name)
    (run,) = (item.id for item in state.runs.values() if item.name == name)
    clinic.run(f"mill delete {name}", declare("bike-shop", "web"))
    for container in (alloc, run):
        assert "may not read" in second.run(f"mill logs {container}").text
        assert "may not read" not in first.run(f"mill logs {container}").text
    for user, command in ((first, "true private-run"), (second, "(hidden)")):
        assert user.get_json(f"/v1/tasks/{run}")["command"] == command


def test_every_command_that_starts_a_container_or_a_deploy_records_its_stage() -> None:
    calls = [
        (f"{path.name}:{node.lineno}", {keyword.arg for keyword in node.keywords})
        for path in Path(reconciler.executor.__path__[0]).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and ast.unparse(node.func).removeprefix("c.")
        in ("ScheduleAlloc", "StartRun", "StartDeploy")
    ]
    assert calls
    assert [place for place, keywords in calls if "records_stage" not in keywords] == []
