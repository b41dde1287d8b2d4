"""Each writing API call changes what its help says, also if it is repeated. With a project's token,
it changes nothing outside that project.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from typing import NamedTuple

import httpx
import pytest

from reconciler.api.server.app import CALLS
from tests.releases.cluster import ADMIN_TOKEN, send_request
from tests.releases.user import User
from tests.side_effects.outside import MIRROR_PORT
from tests.side_effects.world import BLOG, REPOSITORY, World, in_history, list_problems

pytestmark = pytest.mark.slow


class Row(NamedTuple):
    """A command or a request with the patterns of `World.expect`.

    A repetition changes only what `again` matches. `error` is part of an expected refusal.
    """

    command: str
    must: str = ""
    may: str = ""
    again: str = ""
    error: str = ""


STATUS = in_history("none")
RESTARTED = "web:container.alloc web:services.revision"
CLOSED = "web:edge.routes web:services.maintenance"
SCALED = "worker:container.{alloc,hostname} worker:services.replicas"
RESTORED = "db:container.{alloc,mounts} data:volumes.*"

ROWS = (
    Row("mill cluster plan ../cluster.mill"),
    Row("mill cluster apply ../cluster.mill --yes --prune"),
    Row("mill plan"),
    Row("mill plan --source prod"),
    Row("mill deploy"),
    Row("POST /v1/rehearse {}", error="files"),
    Row("POST /v1/services/none/rehearse", error="not found"),
    Row("mill restart web", RESTARTED, again=RESTARTED),
    Row("POST /v1/restart/web", RESTARTED, again=RESTARTED),
    Row("mill maintenance on web", CLOSED),
    Row("mill maintenance off web", CLOSED),
    Row("mill scale worker=2", SCALED, in_history("worker")),
    Row("mill hotfix resolve worker", error="scaling"),
    Row("mill hotfix resolve worker --dry-run", error="scaling"),
    Row("mill hotfix discard worker --dry-run"),
    Row("mill hotfix discard worker", SCALED, in_history("worker")),
    Row("mill cancel d-1", error="not found"),
    Row("mill spawn report", "report:runs.*", again="report:runs.alloc"),
    Row("mill kill report-none", error="not found"),
    Row("mill tasks report --pause", "report:tasks.paused", "report:tasks.next_due"),
    Row("mill tasks report --resume", "report:tasks.paused", "report:tasks.next_due"),
    Row("mill git sync prod"),
    Row("mill git webhook prod"),
    Row("POST /v1/hooks/prod {}", error="not signed"),
    Row("mill git suspend prod", "prod:sources.status", STATUS),
    Row("mill git resume prod", "prod:sources.status", STATUS),
    Row("mill git set prod --poll 30m", "prod:sources.poll", STATUS),
    Row("mill git approve prod --off", error="approv"),
    Row("mill git approve prod", "migrate:{runs.*,tasks.digest}", in_history("migrate")),
    Row("mill git release prod --dry-run"),
    Row("POST /v1/sources/prod/release?commit=0", error="next commit"),
    Row("mill git gate staging --approval", "staging:sources.gates"),
    Row("mill git gate staging --off", "staging:sources.gates"),
    Row("mill git previews prod --max 3", "prod:sources.previews"),
    Row("mill git allow prod 17 --commit 9ec33af", error="17"),
    Row("POST /v1/sources/prod/try?commit=0", error="commit"),
    Row("mill git previews prod --off", "*-idea:* prod:sources.previews api.key:secrets.used_by"),
    Row("mill git set prod --var cache=b", "db:* prod:sources.variables", STATUS),
    Row("mill git rollback prod", "db:*", STATUS),
    Row("mill deploy --yes db.mill --var cache=c", "db:*", STATUS),
    Row("mill rollback db --to 1", "db:*", STATUS),
    Row("POST /v1/services/db/rollback-with-data {}", error="no upgrade of it has a backup"),
    Row(f"mill git add other {REPOSITORY} --suspended", "other:sources.*"),
    Row("mill git remove other", "other:sources.*"),
    Row("mill git delete-repository other", error="not found"),
    Row("mill secret set spare value", "spare:secrets.*", again="spare:secrets.version*"),
    Row("mill secret assign spare prod"),
    Row("mill secret delete spare", "spare:secrets.*"),
    Row("mill token create --name bob", "bob:tokens.*", again="bob:tokens.*"),
    Row("mill token revoke ada", "ada:tokens.*"),
    Row("mill token revoke --user bob --created --yes", "bob:tokens.*"),
    Row("POST /v1/session {}"),
    Row("DELETE /v1/session {}", error="no session"),
    Row("POST /v1/login {}", error="code"),
    Row("mill ui set --host mill.example.com", "api:pages:edge.routes"),
    Row("mill access set team --group team --project blog"),
    Row("mill access remove team"),
    Row("mill alarms test team-blog"),
    Row("mill alarms silence service:web --for 1h"),
    Row("mill label node-2 gpu", "node-2:nodes.labels"),
    Row("mill label node-2 gpu --off", "node-2:nodes.labels"),
    Row("mill folder set media /mnt/media --nodes node-2 --for web", "media:folders.*"),
    Row("mill folder remove media", "media:folders.*"),
    Row(f"mill registry set a.test --mirrors http://127.0.0.1:{MIRROR_PORT}", "a.test:*"),
    Row("mill registry remove a.test", "a.test:*"),
    Row("mill images prune"),
    Row("PUT /v1/certificates {}", error="authority"),
    Row("mill certificates renew shop.example.com", error="certificate"),
    Row("mill certificates forget", error="ACME"),
    Row("mill volume store /backups"),
    Row("mill volume backup data", "data:volumes.*", again="data:volumes.*"),
    Row("mill volume verify data", "data:volumes.*", again="data:volumes.*"),
    Row("mill volume restore data --yes", RESTORED, again=RESTORED),
    Row("mill volume keep data", error="data"),
    Row("mill volume move data node-9", error="node-9"),
    Row("mill volume cancel data", error="nothing to cancel"),
    Row("DELETE /v1/volumes/data", error="db"),
    Row("POST /v1/volumes/data/recover {}", error="data"),
    Row("mill volume restore --all"),
    Row("POST /v1/store/restore {}", error="not a cluster backup"),
    Row("POST /v1/restore {}", error="not a cluster backup"),
    Row("POST /v1/restore/finish {}", error="restore"),
    Row("POST /v1/rebuild {}", error="location"),
    Row("DELETE /v1/store", may="*:volumes.*"),
    Row("POST /v1/join {}", error="token"),
    Row("mill remove node-2", error="drain"),
    Row("mill git remove staging --prune", "*staging:*"),
    Row("mill drain node-3", "node-3:nodes.status *:container.alloc", "web:container.hostname"),
    Row("mill undrain node-3", "node-3:nodes.status"),
    Row("POST /v1/encryption {}", error="one machine"),
    Row("mill delete wiki-blog", "wiki-blog:*"),
)


def build_request(world: World, command: str, token: str) -> httpx.Request:
    method, path, *body = command.split(maxsplit=2)
    url, headers = world.cluster.follower_url + path, {"authorization": f"Bearer {token}"}
    return httpx.Request(method, url, headers=headers, json=json.loads(*body) if body else None)


def run_row(world: World, row: Row, token: str = ADMIN_TOKEN) -> str:
    """Run a row's command, and return its error or ""."""
    if row.command.startswith("mill"):
        with contextlib.chdir(world.checkout / "shop"):
            result = User(world.cluster, "", token).run(row.command)
        error = result.text if result.code else ""
    else:
        response = send_request(world.cluster, build_request(world, row.command, token))
        error = response.text if response.is_error else ""
    world.settle()
    return error


def prepare_rows(world: World) -> None:
    world.create_user("ada")
    world.write({"cluster.mill": world.reader.run("mill cluster export").stdout})


def test_every_writing_call_changes_only_what_it_names(world: World) -> None:
    prepare_rows(world)
    requests, problems = world.cluster.network.requests, []
    requests.clear()
    seen = world.observe()
    for row in ROWS:
        before, error, first = seen, run_row(world, row), world.observe()
        run_row(world, row)
        seen = world.observe()
        wrong = list_problems(before, first, row.must, row.may)
        wrong += [f"repeated: {text}" for text in list_problems(first, seen, "", row.again)]
        if bool(error) != bool(row.error) or row.error not in error:
            wrong.append(error or "was not refused")
        problems += [f"{row.command}: {text}" for text in wrong]
    sent = "\n".join({f"{request.method} {request.url.path}" for request in requests})
    for call in CALLS:
        pattern = f"(?m)^{call.method} " + re.sub(r"{\w+}", r"[^/\\n]+", call.path) + "$"
        if call.method != "GET" and not re.search(pattern, sent):
            problems.append(f"{call.method} {call.path} has no row")
    assert not problems, "\n".join(problems)


def test_project_token_changes_nothing_outside_its_project(world: World) -> None:
    prepare_rows(world)
    token = world.reader.read_json("mill token create --name ci --project blog")["token"]
    world.edit("shop/db.mill", 'DB = "1"', 'DB = "2"')
    route = 'port = 80; route "shop.example.com" { path = "/pay" }; bake'
    world.write({"other/blog.mill": BLOG})
    world.edit("other/blog.mill", "bake", route)
    for row in (Row("mill deploy ../blog/blog.mill --prune"), Row("mill deploy ../other")):
        with world.expect():
            run_row(world, row, token)
    with world.expect("wiki-blog:*", "ci:tokens.*"):
        for row in ROWS:
            run_row(world, row, token)


def test_simultaneous_commands_act_like_one(world: World) -> None:
    async def send(command: str) -> None:
        request = build_request(world, command, ADMIN_TOKEN)
        await (await world.cluster.network.send(request)).aread()

    async def send_twice(command: str) -> None:
        await asyncio.gather(send(command), send(command))

    world.edit("shop/app.mill", 'WEB = "1"', 'WEB = "2"')
    world.release()
    with world.expect("db:container.alloc", in_history("db")):
        world.edit("shop/db.mill", 'DB = "1"', 'DB = "2"')
        world.release()
        world.cluster.loop.run(send_twice("POST /v1/sources/prod/rollback?wait=true {}"))
        world.settle()
    with world.expect(SCALED, in_history("worker")):
        scale = 'POST /v1/services/worker/scale?wait=true {"replicas": 2}'
        world.cluster.loop.run(send_twice(scale))
        world.settle()
    assert len(world.observe()["worker:container.alloc"]) == 2
