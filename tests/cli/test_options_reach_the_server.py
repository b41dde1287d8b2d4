"""Every option of every command arrives at the server, in the field of the same name.

The options are read from the command tree, so a new one is covered without a change here. Each is
given by itself, so that swapped flags are found, and then beside each flag, which may select
another path through its command. A proxy records all requests, and passes on only the reads.
"""

from __future__ import annotations

import ast
import asyncio
import json
import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from urllib.parse import parse_qsl, unquote, urlsplit

import click
import httpx
import pytest

from reconciler.api.server.app import CALLS
from reconciler.api.types.tokens import REASON
from reconciler.cli.commands.backup import BACKUP_FILE_MAGIC
from reconciler.cli.helptext import iter_all_commands
from reconciler.cli.main import cli
from tests.api.cluster import ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner
from tests.docs.pages import ROOT

pytestmark = pytest.mark.slow

LOCAL_COMMANDS = {
    *("agent", "init", "join", "upgrade", "leave", "doctor", "dev", "dev kill", "dev start"),
    *("validate", "fmt", "new", "import", "login", "logout", "context remove", "version"),
    *("open", "forward", "bisect", "git remote", "git wait", "top", "help", "images repair"),
}
"""Commands whose options all act on this machine. They are never run here."""

NOT_SENT = {
    *("--yes", "--no-tty", "--node", "--alloc", "alarms --check", "deploy --allow-empty"),
    *("logs --timestamps", "secret list --long", "spawn --wait", "token revoke --id"),
    *("cluster plan --check", "git release --dry-run"),
}
"""Options that act in the client. In each table, an option without a command stands for all."""

SENT_AS = {
    **{f"{name} --dry-run": "!POST=*" for name in ("rollback", "git rollback", "git resume")},
    **{f"hotfix {name} --dry-run": "POST=*/plan" for name in ("discard", "resolve")},
    "git approve --dry-run": "!POST=*",
    "git release --commit": "tested={}",
    "rollback --with-data": "GET=*/rollback-with-data",
    "--file": "files={}=*",
    "--forge": "forge=kind={}",
    "--forge-token": "forge=secret_ref={}",
    "--forge-url": "forge=url={}",
    "--no-force-push": "no_rewrites=true",
    "--passphrase-file": "passphrase={}",
    "access set --environment": "environments={}",
    "access set --group": "groups={}",
    "access set --project": "projects={}",
    "alarms silence --off": "for=0",
    "audit --resource": "name={}",
    "audit --user": "by={}",
    "backup --stale": "stale=ok",
    "certificates set --agree-tos": "agree=true",
    "certificates set --ca-file": "root={}",
    "certificates set --eab-key-file": "customer_key={}",
    "certificates set --eab-kid": "customer={}",
    "certificates set --email": "contact={}",
    "certificates set --public-ip": "addresses={}",
    "deploy --no-wait": "!wait=true",
    "deploy-show --follow": "GET=/v1/deploys/*/events",
    "folder set --for": "workloads={}",
    "git add --var": "variables={}",
    "git approve --off": "DELETE=*/approve",
    "git gate --off": "DELETE=*/gates",
    "git gate --window": "window=*{}*",
    "git previews --max": "most={}",
    "git previews --max-capacity": "room={}",
    "git previews --off": "DELETE=*/previews",
    "git set --allow-force-push": "no_rewrites=",
    "git set --unset-var": "variables={}=",
    "git set --var": "variables={}",
    "label --off": "DELETE=*/labels/*",
    "logs --access": "GET=/v1/access",
    "logs --all": "since=1970-*",
    "logs --context-lines": "before_context={} after_context={}",
    "logs --grep": "grep=*{}",
    "logs --ignore-case": "grep=(?i)x",
    "logs --status": "status=*{}*",
    "plan --source": "name={}",
    "restore --from": "location={}",
    "restore --finish": "POST=/v1/restore/finish",
    "restore --key-file": "key={}",
    "restore --password-file": "password={}",
    "restore --store": "POST=/v1/store/restore",
    "run --detach": "!piped=true",
    "secret set --registry": "registries={}",
    "status --check": "alarms=true",
    "tasks --pause": "POST=/v1/tasks/*/pause",
    "tasks --resume": "POST=/v1/tasks/*/resume",
    "token create --environment": "environments={}",
    "token create --project": "projects={}",
    "token create --no-exec": "without=exec",
    "token create --no-secrets": "without=secrets",
    "token create --service": "services={}",
    "ui set --client-id": "client={}",
    "ui set --scope": "scopes={}",
    "volume forget --empty": "DELETE=/v1/volumes/* empty=true lost=true",
    "volume forget --lost": "GET=/v1/volumes/*",
    "volume forget --restore": "POST=*/recover",
    "volume restore --all": "GET=/v1/store",
    "volume store --key-file": "key={}",
    "volume store --password-file": "password={}",
    "volume store --show-password": "GET=/v1/store/password",
    "volume store --unset": "DELETE=/v1/store",
}
"""Patterns for what an option adds to the requests, if that is not a field of its name. `{}` is the
option's value, and `!` marks a field that it removes.
"""

NEEDS = {
    **dict.fromkeys(("--forge", "--forge-url"), "--forge-token x web"),
    **dict.fromkeys(("plan --branch", "plan --commit", "plan --post"), "--source web"),
    **dict.fromkeys(("token create --join", "token create --role", "spawn --image"), ""),
    **dict.fromkeys(("volume store --key-file", "volume store --password-file"), "s3://x/y"),
    "access set": "--group x web",
    "access set --group": "web",
    "backup": "--passphrase-file web.mill out",
    "cluster apply": "web.mill",
    "cluster plan": "web.mill",
    "cp": "web:/x out",
    "cp --inherit-owner": "web.mill web:/x",
    "folder set": "--nodes x --for x web /x",
    "registry set": "--mirrors x web",
    "git release": "--commit abcd123 web",
    "git release --commit": "--dry-run web",
    "git previews": "--host *.example.com web",
    "git previews --off": "web",
    "logs": "--grep x web",
    "logs --access": "web",
    "logs --project": "",
    "logs --status": "--access",
    "restore": "--from /store --password-file web.mill",
    "restore --finish": "",
    "restore --passphrase-file": "backup",
    "restore --store": "",
    "rollback --reason": "--hold web",
    "rollback --volume": "--with-data web",
    "scale": "web=0",
    "spawn": "web",
    **dict.fromkeys(("tasks --pause", "tasks --resume"), "web"),
    "tasks --reason": "--pause web",
    "token create": "--role deploy",
    "token create --uses": "--join",
    "token revoke": "--user x",
    **dict.fromkeys(("token revoke --id", "token revoke --yes"), "t-admin"),
    "token revoke --keep": "--user x --created",
    "token revoke --user": "",
    "ui set": "--issuer https://example.com --client-id x",
    "volume forget --empty": "--lost web",
    "volume forget --restore": "--lost web",
    "volume forget --yes": "--lost web",
    "volume restore": "web",
    "volume restore --all": "",
}
"""The rest of the command line, if `web` for each required argument is not enough."""

VALUES = {
    "NAME=VALUE": ("first=1", "second=2"),
    "DURATION": ("71s",),
    "TIME": ("71s",),
    "COMMIT": ("abcd123",),
    "IP": ("192.0.2.1", "192.0.2.2"),
    "CODES": ("404", "503"),
    "LINE": ("example.com ssh-ed25519 AAAA",),
    "PATH": ("../first.mill", "../second.mill"),
    "FILE": ("passphrase-or-key",),
    "KEYFILE": ("passphrase-or-key",),
}
"""Values by metavar, if any word will not do. A repeatable option gets two."""

FILES = {
    "passphrase-or-key": "passphrase-or-key",
    "backup": BACKUP_FILE_MAGIC.decode() + '\0\0\0\x1c{"cluster": "x", "index": 1}',
    "web.mill": 'service "web" { image = "x" }',
    "../first.mill": 'service "first" { image = "x" }',
    "../second.mill": 'service "second" { image = "x" }',
}
COMMANDS = {path.removeprefix("mill "): command for path, command in iter_all_commands(cli)}
ROUTES = [(re.sub(r"{(\w+)}", r"(?P<\1>[^/]+)", route.path), route) for route in CALLS]
REFUSAL = b'{"type": "about:blank", "title": "Conflict", "status": 409, "detail": "recorded"}'


def iter_json_fields(name: str, value: object) -> Iterator[str]:
    """Yield `name=value` for each value in a JSON document, by the names of all enclosing keys."""
    if value and isinstance(value, dict):
        for key, item in value.items():
            for text in iter_json_fields(key, item):
                yield from (text, f"{name}={text}") if name else (text,)
    elif value and isinstance(value, list):
        for item in value:
            yield from iter_json_fields(name, item)
    else:
        yield f"{name}={'true' if value is True else value or ''}"


@dataclass
class RecordingProxy:
    """Runs commands, and returns the fields of their requests as `name=value`."""

    mill: CliRunner
    server: httpx.AsyncClient
    fields: set[str] = field(default_factory=set)

    async def run(self, *words: str) -> tuple[set[str], str]:
        """Return the fields that a command line sends, and its stderr."""
        self.fields = set()
        result = await self.mill.run_async(*words)
        return self.fields, result.err

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        method, target, _ = head.split(" ", 2)
        headers = {name.lower(): value for name, value in re.findall(r"\n(.+?): (.*)\r", head)}
        body = await reader.readexactly(int(headers.get("content-length", 0)))
        url = urlsplit(target)
        route, parameters = next(
            (route, match.groupdict())
            for pattern, route in ROUTES
            if route.method == method and (match := re.fullmatch(pattern, url.path))
        )
        parameters |= {item.field: headers.get(item.name, "") for item in route.headers}
        if REASON in headers:
            parameters["reason"] = headers[REASON]
        self.fields |= {
            f"{method}={route.path}",
            *(f"{name}={unquote(value)}" for name, value in parameters.items()),
            *(f"{name}={value}" for name, value in parse_qsl(url.query, keep_blank_values=True)),
            *(iter_json_fields("", json.loads(body)) if body.startswith(b"{") else ()),
        }
        status, content = 409, REFUSAL
        if method == "GET" and not route.streams and "upgrade" not in headers:
            response = await self.server.get(target)
            status, content = response.status_code, response.content
        writer.write(
            b"HTTP/1.1 %d \r\nconnection: close\r\ncontent-length: %d\r\n\r\n%s"
            % (status, len(content), content)
        )
        writer.close()


@pytest.fixture
async def proxy(mill: CliRunner, cluster: ApiTestCluster) -> AsyncIterator[RecordingProxy]:
    """Yield a proxy to a cluster that has a service and a source, both named `web`."""
    await complete_deploy(cluster)
    assert (await mill.run_async("git", "add", "web", "https://git.example.com/web")).code == 0
    for name, text in FILES.items():
        mill.write(name, text)
    recorder = RecordingProxy(mill, cluster.client())
    async with await asyncio.start_server(recorder.serve, "127.0.0.1") as server:
        mill.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield recorder


@dataclass(frozen=True)
class Case:
    """An option as it is typed, the rest of its command line, and the patterns that must arrive."""

    name: str
    words: list[str]
    rest: tuple[str, ...]
    patterns: set[str]

    def is_met_by(self, added: set[str]) -> bool:
        return all(any(fnmatchcase(text, item) for text in added) for item in self.patterns)


def list_values(option: click.Option) -> list[str]:
    """Return one or two valid values that are not the option's default."""
    if option.is_flag:
        return ["true"]
    if isinstance(option.type, click.Choice):
        return [next(value for value in reversed(option.type.choices) if value != option.default)]
    if isinstance(option.type, click.types.IntParamType | click.types.FloatParamType):
        return ["7.5" if isinstance(option.type, click.types.FloatParamType) else "7"]
    word = str(option.name).replace("_", "-")
    values = VALUES.get(option.metavar or "", (f"first-{word}", f"second-{word}"))
    return list(values[: 2 if option.multiple else 1])


def list_cases(path: str) -> Iterator[Case]:
    params = COMMANDS[path].params
    arguments = ["web" for param in params if isinstance(param, click.Argument) and param.required]
    options = {
        next(name for name in param.opts if name.startswith("--")): param
        for param in params
        if isinstance(param, click.Option) and param.expose_value
    }
    for spelling, option in options.items():
        name, values = f"{path} {spelling}", list_values(option)
        default = spelling[2:].replace("-", "_") + "={}"
        if spelling.startswith("--no-") and spelling.replace("no-", "") in options:
            default = default.removeprefix("no_").removesuffix("{}")
        patterns = SENT_AS.get(name, SENT_AS.get(spelling, default)).split()
        rest = NEEDS.get(name, NEEDS.get(spelling, NEEDS.get(path, " ".join(arguments))))
        yield Case(
            name,
            [spelling] if option.is_flag else [w for value in values for w in (spelling, value)],
            tuple(re.sub(rf"{spelling} \S+", "", rest).split()),
            set()
            if NOT_SENT & {name, spelling}
            else {pattern.replace("{}", value) for pattern in patterns for value in values},
        )


async def find_lost_options(proxy: RecordingProxy, path: str) -> AsyncIterator[str]:
    """Yield a description of each option of a command that does not arrive as expected."""
    cases = list(list_cases(path))
    flags = [case for case in cases if len(case.words) == 1 and "--no-" not in case.name]
    baselines = {
        rest: (await proxy.run(*path.split(), *rest))[0] for rest in {case.rest for case in cases}
    }
    for case in cases:
        without = baselines[case.rest]
        # A flag that needs the option has a case of its own.
        beside = [f.words for f in flags if case.words[0] not in (*f.words, *f.rest)]
        for flag in [[], *(beside if case.patterns else ())]:
            # Options come first: `mill run` passes those after its arguments to the container.
            line = [*path.split(), *case.words, *flag, *case.rest]
            sent, stderr = await proxy.run(*line)
            added = (sent - without) | {f"!{text}" for text in without - sent}
            if flag == ["--dry-run"] and case.words[0] == "--reason":
                is_right = True  # a plan has no use for it
            elif flag:
                is_right = not sent or "has no effect" in stderr or case.is_met_by(added)
            else:
                other_flags = {text for text in sent - without if text.endswith("=true")}
                unexpected = other_flags - case.patterns if case.patterns else sent - without
                is_right = bool(sent) and case.is_met_by(added) and not unexpected
            if not is_right:
                yield (
                    f"mill {' '.join(line)}\n    expected {sorted(case.patterns)}, but "
                    f"{case.words[0]} changed {sorted(added)}\n    {stderr.strip()}"
                )
                break


async def test_every_option_arrives_in_the_field_of_its_name(proxy: RecordingProxy) -> None:
    problems = [
        problem
        for path in sorted(COMMANDS.keys() - LOCAL_COMMANDS)
        async for problem in find_lost_options(proxy, path)
    ]
    advice = (
        f"Pass the option to the call's field of the same name, or add it to a table in {__name__}:"
        " NEEDS or VALUES if the command line is invalid, SENT_AS if the field differs, NOT_SENT if"
        " it acts in the client, LOCAL_COMMANDS if all options of its command do."
    )
    if problems:
        pytest.fail("\n".join([*problems, advice]), pytrace=False)


def test_tables_name_only_existing_commands_and_options() -> None:
    names = {case.name for path in COMMANDS.keys() - LOCAL_COMMANDS for case in list_cases(path)}
    assert len(names) > 150
    names |= {name.rpartition(" ")[2] for name in names} | COMMANDS.keys()
    assert {*LOCAL_COMMANDS, *NOT_SENT, *SENT_AS, *NEEDS} <= names


def test_no_argument_is_passed_under_the_name_of_another() -> None:
    """Find swapped options in the commands that are not run here, and in the server's handlers."""
    functions = [
        (file, node)
        for package in ("cli", "api", "ui", "machine", "dev")
        for file in (ROOT / "reconciler" / package).rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    parameters = {node.name: [arg.arg for arg in node.args.args] for _, node in functions}

    def has_swapped_arguments(call: ast.Call) -> bool:
        callee = parameters.get(getattr(call.func, "id", ""), ())
        values = dict(zip(callee, call.args, strict=False))
        values |= {item.arg: item.value for item in call.keywords if item.arg}
        passed = {key: ast.unparse(value).rpartition(".")[2] for key, value in values.items()}
        return any(key != value and passed.get(value) == key for key, value in passed.items())

    assert [
        f"{file}:{node.lineno}"
        for file, function in functions
        for node in ast.walk(function)
        if isinstance(node, ast.Call) and has_swapped_arguments(node)
    ] == []
