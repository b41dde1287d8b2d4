"""A commit or a hotfix that changes one attribute does only what the language reference says.

Each attribute has a workload with an image of its own, so one deploy tests all rows.
"""

from __future__ import annotations

from typing import NamedTuple

import pytest

from reconciler.language.alarm_block import ALARM_SCHEMA
from reconciler.language.container_settings import ULIMITS_SCHEMA
from reconciler.language.log_export_block import LOG_EXPORT_SCHEMA
from reconciler.language.placement_settings import FOLDER_SCHEMA
from reconciler.language.secret_blocks import SECRET_SCHEMA
from tests.edge.hosts import FakePublicCa
from tests.language.all_attributes import BLOCKS
from tests.releases.forge import FORGE_URL
from tests.side_effects.world import FILES, REPOSITORY, World, in_history

SCHEMAS = {kind: schema for kind, (schema, _, _) in BLOCKS.items()} | {
    "folder": FOLDER_SCHEMA,
    "ulimits": ULIMITS_SCHEMA,
    "alarm": ALARM_SCHEMA,
    "log_export": LOG_EXPORT_SCHEMA,
    "secret": SECRET_SCHEMA,
}


class Row(NamedTuple):
    """A change from the statement `old` to `new`, which by default has the schema's example.

    `field` is what differs in the new containers. Without one, the containers and the image stay.
    `effect` lists what else changes, and `beside` has the statements that the attribute needs.
    With `keeps_image`, the new containers do not follow the moved tag.
    """

    field: str = ""
    effect: str = ""
    beside: str = ""
    old: str = ""
    new: str = ""
    keeps_image: bool = False


def repeat_row(names: str, row: Row) -> dict[str, Row]:
    return dict.fromkeys(names.split(), row)


ROUTES, SCHEDULE, DUMP = (
    "edge.routes",
    'schedule = "0 3 1 1 *"',
    'command = ["pg_dump", "-Fc", "app"]',
)
SCALED = "container.{alloc,hostname} services.replicas"
SHARED_ROWS = {
    **{
        name: Row(name)
        for name in (
            *("command", "entrypoint", "user", "groups", "workdir", "read_only", "tmpfs", "init"),
            *("no_new_privileges", "seccomp", "capabilities", "drop_capabilities", "devices"),
            *("hostname", "stop_signal"),
        )
    },
    "image": Row("image", "*s.image", old='image = "registry.test/NAME:0"', new="IMAGE"),
    "privileged": Row("privileged,seccomp"),
    "cpu": Row("cpu_milli"),
    "cpu_max": Row("cpu_max_milli"),
    "memory": Row("memory_bytes"),
    "memory_max": Row("memory_max_bytes"),
    "shm_size": Row("shm_bytes"),
    "env_file": Row("env"),
    "env": Row("env", new='env { A = "b" }'),
    "hosts": Row("hosts", new='hosts { db = "192.0.2.1" }'),
    "sysctls": Row("sysctls", new='sysctls { "net.core.somaxconn" = "1024" }'),
    "pull": Row(old='pull = "always"', new='pull = "missing"'),
    "follow": Row(new='follow = "*"'),
    **repeat_row("nodes registry_auth network", Row()),
}
ROWS = {
    "service": {
        **SHARED_ROWS,
        "port": Row("port,env", old="port = 80"),
        **repeat_row("replicas per_node", Row(effect=SCALED)),
        "max_unavailable": Row(),
        **repeat_row("aliases strategy max_parallel singleton bake watch stop_timeout", Row()),
        "depends_on": Row(new='depends_on = ["api"]'),
        "standby": Row(),
        "disposable_paths": Row(),
        "upgrade": Row(new="upgrade { }"),
        "watch_errors": Row(beside='watch = "1s"; route "NAME.example.com" { }'),
    },
    "task": {
        **SHARED_ROWS,
        "timeout": Row(),
        "schedule": Row(effect="tasks.{schedule,next_due}"),
        "timezone": Row(effect="tasks.{timezone,next_due}", beside=SCHEDULE),
        **repeat_row("overlap start_within", Row(beside=SCHEDULE)),
        "run": Row(effect="tasks.run runs.{alloc,digest}"),
        "depends_on": Row(effect="runs.alloc", beside='run = "before"'),
    },
    "health": {
        **repeat_row("path tcp command", Row("probe", old='command = ["check"]')),
        **repeat_row("interval timeout healthy unhealthy", Row("probe", beside='command = ["a"]')),
        "deadline": Row("alloc", beside='command = ["a"]'),
        **repeat_row("status host", Row("probe", beside='path = "/"')),
        "startup": Row("probe", beside='command = ["a"]'),
    },
    "route": {
        **repeat_row(
            "path port websocket strip_prefix tls protocol redirect auth allow rate rate_total "
            "max_body timeout sticky compress maintenance error_page",
            Row(effect=ROUTES),
        ),
        "production_only": Row(),
        "tls_secret": Row(beside="tls = true"),
        "trailing_slash": Row(effect=ROUTES, beside='path = "/a"; strip_prefix = true'),
        "permanent": Row(effect=ROUTES, beside='redirect = "shop.example.com"'),
        "forward_auth": Row(effect=ROUTES, new='forward_auth = "http://api"'),
        "auth_headers": Row(effect=ROUTES, beside='forward_auth = "http://api"'),
        "headers": Row(effect=ROUTES, new='headers { x-a = "b" }'),
        "request_headers": Row(effect=ROUTES, new='request_headers { x-a = "b" }'),
        "split": Row(effect=ROUTES, new="split { api = 10 }"),
    },
    "listen": {
        "port": Row(effect="edge.ports", old="port = 2221"),
        "to": Row(effect="edge.ports", beside="port = 2222"),
        "proxy_protocol": Row(effect="edge.ports", beside="port = 2223"),
        "allow": Row(effect="edge.ports", beside="port = 2224"),
    },
    "file": {
        **repeat_row("content from", Row("files", old='content = "a"')),
        **repeat_row("mode owner", Row("files", beside='content = "a"')),
        "template": Row("files", beside='from = "conf/nginx.conf"'),
    },
    "volume": {
        "path": Row("mounts", beside='size = "1G"', old='path = "/a"', keeps_image=True),
        "ephemeral": Row("mounts,alone", "volumes.*", 'path = "/a"', old='size = "1G"'),
        "size": Row(effect="volumes.size", beside='path = "/a"', old='size = "1G"'),
        "shared": Row("mounts", beside='path = "/a"; size = "1G"', keeps_image=True),
        "read_only": Row("mounts", beside='path = "/a"; size = "1G"'),
        "backup": Row(
            effect="volumes.{needs_backup,scheduled,next_backup}", beside='path = "/a"; size = "1G"'
        ),
    },
    "backup": {
        "schedule": Row(effect="volumes.{scheduled,next_backup}", old="schedule = false"),
        "timezone": Row(effect="volumes.next_backup", beside=SCHEDULE),
        **repeat_row("keep keep_daily dump command check verify pause", Row()),
        **repeat_row("restore_command restore_file", Row(beside=DUMP)),
        "to": Row(new='to = "/mnt/a"'),
        "secret": Row(beside='to = "/mnt/a"'),
    },
    "build": {
        **repeat_row("context dockerfile target secrets", Row("image", "services.image")),
        "args": Row("image", "services.image", new='args { A = "b" }'),
    },
    "folder": {
        "path": Row("host_mounts,alone", old='path = "/a"', keeps_image=True),
        "read_only": Row("host_mounts", beside='path = "/a"'),
    },
    "ulimits": dict.fromkeys(ULIMITS_SCHEMA.attributes, Row("ulimits")),
    "alarm": {
        **{
            name: Row(
                effect=f"receiver.{name}", old=f'{name} = "a"', new=f'{name} = "b"', beside=more
            )
            for name, more in {
                **dict.fromkeys(("slack", "discord", "ntfy", "heartbeat"), ""),
                "webhook": 'key = "a"',
                "key": 'webhook = "a"',
                "smtp": 'mail = ["a@example.com"]',
            }.items()
        },
        "mail": Row("", "receiver.mail", 'smtp = "a"', old='mail = ["a@example.com"]'),
        "from": Row("", "receiver.sender", 'smtp = "a"; mail = ["a@example.com"]'),
        "only": Row("", "receiver.only", 'slack = "a"'),
    },
    "log_export": {
        "url": Row("", "receiver.url", old="URL", new='url = "http://api.mill:80/b/v1/logs"'),
        "auth": Row("", "receiver.auth", "URL", new='auth = "ghcr"'),
        "services": Row("", "receiver.services", "URL"),
        "access": Row("", "receiver.access", "URL"),
        "headers": Row("", "receiver.headers", "URL", new='headers { x-a = "b" }'),
    },
    "secret": {
        "generate": Row(old="generate = 16"),
        "format": Row(beside="generate = 16"),
        "from": Row("", "secrets.file", old='from = "a.yaml"', new='from = "b.yaml"'),
    },
}
NESTED_BLOCKS = {
    "route": 'route "NAME.example.com" { %s }',
    "listen": 'listen "tcp" { %s }',
    "file": 'file "/a" { %s }',
    "folder": 'folder "media" { %s }',
    "volume": 'volume "NAME" { %s }',
    "backup": 'volume "NAME" { path = "/a"; size = "1G"; backup { %s } }',
    **{kind: kind + " { %s }" for kind in ("health", "build", "ulimits")},
}
COMMIT_ONLY = ("alarm", "log_export", "secret")
"""A hotfix cannot change these blocks of a source."""


def make_name(kind: str, attribute: str) -> str:
    return (
        "api.key"
        if (kind, attribute) == ("secret", "from")
        else f"{kind}-{attribute}".replace("_", "-")
    )


def render_block(kind: str, attribute: str, *, is_changed: bool) -> str:
    row = ROWS[kind][attribute]
    statement = row.old
    if is_changed:
        statement = row.new or f"{attribute} = {SCHEMAS[kind].attributes[attribute].example}"
    body = NESTED_BLOCKS.get(kind, "%s") % "; ".join(filter(None, (row.beside, statement)))
    top = "service" if kind in NESTED_BLOCKS else kind
    defaults = {"image": "IMAGE"} if top in ("service", "task") and kind != "build" else {}
    if top == "service":
        health = 'health { command = ["check"]; interval = "1h" }'
        defaults |= {"port": "port = 80", "health": health}
    defaults.pop(attribute if kind == top else kind, None)
    text = "\n".join((f'{top} "NAME" {{', body, *defaults.values(), "}\n"))
    text = text.replace("IMAGE", 'image = "registry.test/NAME:1"')
    text = text.replace("URL", 'url = "http://api.mill:80/v1/logs"')
    return text.replace("NAME", make_name(kind, attribute))


def write_catalog(world: World, changed: list[str]) -> None:
    blocks = [
        render_block(kind, attribute, is_changed=kind in changed)
        for kind in ROWS
        for attribute in ROWS[kind]
    ]
    world.write({"catalog/all.mill": "".join(blocks)})


def list_effects(kind: str, attribute: str) -> list[str]:
    row = ROWS[kind][attribute]
    effects = row.effect.split()
    if kind not in COMMIT_ONLY:
        effects.append("*s.revision")
    if row.field and kind != "task":
        effects.append(f"container.{{alloc,{row.field}}}")
    if row.field and not row.keeps_image:
        effects += ["*s.digest"] if kind == "task" else ["*s.digest", "container.digest"]
    return [f"{make_name(kind, attribute)}-all:{effect}" for effect in effects]


def set_up_catalog(world: World) -> None:
    """Add a source with the workloads of all rows, in the project `all`."""
    identity = FakePublicCa().issue("route-tls-secret.example.com")
    secrets = {
        **dict.fromkeys(("a", "b"), f"{FORGE_URL}/none"),
        **dict.fromkeys(("ghcr", "admins", "backup-key"), "ada:password"),
        "app.crt": identity.chain,
        "app.key": identity.key,
    }
    names = ", ".join(f'"{name}"' for name in (*secrets, "app", "npm"))
    files = {
        "main.mill": f'project = "all"\nglobal_secrets = [{names}]\nvariables {{ port = 1 }}\n'
        'service "api" { image = "registry.test/api:1"; port = var.port; QUICK }\n',
        "app.env": "A=b\n",
        "conf/nginx.conf": "listen ${var.port}\n",
        **dict.fromkeys(("Dockerfile", "web.Dockerfile", "app/Dockerfile"), "FROM base AS web\n"),
        **dict.fromkeys(("a.yaml", "b.yaml"), FILES["shop/secrets.prod.yaml"]),
    }
    world.write({f"catalog/{name}": text for name, text in files.items()})
    write_catalog(world, [])
    world.push("Add the catalog")
    world.run(
        *(f"mill secret set -- {name} '{value}'" for name, value in secrets.items()),
        "mill secret set npm token",
        "mill secret set ghcr ada:password --registry registry.test",
        *(f"mill label node-{number} gpu" for number in (1, 2, 3)),
        "mill folder set media /mnt/a --nodes node-1 --for folder-path-all,folder-read-only-all",
        f"mill git add all {REPOSITORY} --path catalog --var port=80 --privileged --suspended",
        "mill git key all",
        "mill git resume all",
        "mill git wait all",
    )


def test_every_attribute_has_a_row() -> None:
    for kind, schema in SCHEMAS.items():
        assert ROWS[kind].keys() == {*schema.attributes, *(schema.blocks.keys() - SCHEMAS.keys())}


@pytest.mark.slow
@pytest.mark.parametrize("way", ["commit", "hotfix"])
def test_changed_attribute_has_only_its_documented_effect(world: World, way: str) -> None:
    set_up_catalog(world)
    world.registry.move_tags()
    kinds = [kind for kind in ROWS if way == "commit" or kind not in COMMIT_ONLY]
    write_catalog(world, kinds)
    rows = [(kind, attribute) for kind in kinds for attribute in ROWS[kind]]
    effects = " ".join(effect for row in rows for effect in list_effects(*row))
    running = world.observe()
    consent = "--allow-unsafe volume-ephemeral"
    with world.expect(effects, in_history("*-*-all") + "all:sources.* *:secrets.used_by"):
        if way == "commit":
            world.push("Change every attribute")
            world.run(f"mill git sync all {consent}", "mill git wait all")
        else:
            world.run(f"mill deploy ../catalog {consent}")
    scaled = world.observe()
    for name in ("service-replicas-all", "service-per-node-all"):
        assert running[f"{name}:container.alloc"] < scaled[f"{name}:container.alloc"]
