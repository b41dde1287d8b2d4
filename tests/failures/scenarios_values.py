"""Values that another program cannot use, and values at the limits of what mill accepts."""

from __future__ import annotations

import contextlib
import random

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from tests.edge.unusual_certificates import (
    NAMES,
    P256,
    create_certificate,
    create_with_openssl,
    create_with_wrong_rsa_key,
)
from tests.failures.rows import covers
from tests.failures.scenarios_outside import fetch_certificate
from tests.failures.site import HttpReceiver, Site, shell_workload, wait_for, web_service
from tests.language.manifests import read_texts
from tests.support.accepted_values import PRINTABLE, quote, random_text


@covers("a renewed certificate cannot be used")
def test_unusable_certificate_is_reported_while_the_previous_one_is_served(site: Site) -> None:
    good = create_with_openssl(*P256)
    site.mill("secret", "set", "app", stdin=good)
    site.deploy(web_service().replace("{ }", '{ tls_secret = "app"; tls = false }'))
    expiry = site.api("routes")["routes"][0]["certificate_ends"]
    for text, cause in (
        (create_with_openssl(*P256, "-pkeyopt", "ec_param_enc:explicit"), "unusual encoding"),
        (create_with_wrong_rsa_key(), "Envoy rejects it"),
        (create_certificate(ec.generate_private_key(ec.SECP256R1()), [NAMES] * 2), "repeats"),
    ):
        site.mill("secret", "set", "app", stdin=text)
        assert expiry[:10] in site.follow_advice(site.wait_for_alarm("certificate:app", cause))
        assert fetch_certificate(site) in good
    site.mill("dev", "kill", "node-1")
    site.mill("dev", "start", "node-1")
    site.wait_until_serving("v1")
    # While the node starts, its HTTP/3 listener may get the second version too.
    site.wait_for_alarm("certificate:app", "repeats", also=["service:web", "edge:", "machine:"])

    def serves_previous_certificate() -> bool:
        # After a boot, Envoy must reject the second version again before it gets the first.
        with contextlib.suppress(ConnectionResetError):
            return fetch_certificate(site) in good
        return False

    wait_for(serves_previous_certificate)
    wait_for(lambda: not any(alarm["kind"] == "machine" for alarm in site.alarms()))
    site.mill("secret", "set", "app", stdin=(renewed := create_with_openssl(*P256)))
    wait_for(lambda: fetch_certificate(site) in renewed)
    site.wait_for_no_alarms()


LIST_PATHS = (
    *("status", "alarms", "services", "routes", "tasks", "sources", "volumes", "tokens"),
    *("deploys", "events", "nodes", "secrets", "images", "changes", "audit"),
)


def check_every_list_answers(site: Site) -> None:
    for path in LIST_PATHS:
        site.api(path)
    for command in ("status", "alarms", "token list", "git list", "changes", "tasks", "metrics"):
        assert "Traceback" not in site.run(*command.split())[1], command
    assert [alarm for alarm in site.alarms() if alarm["kind"] == "internal"] == []


def test_extreme_values_are_refused_or_leave_every_list_answering(site: Site) -> None:
    never = 'schedule = "0 0 30 2 */2"; timezone = "Factory"'
    site.push(web_service() + shell_workload("rare", "true", never, kind="task"))
    site.wait_until_serving("v1")
    for duration in ("3000000d", "99999999999d", "999999999999d"):
        for command in (
            f"token create --role read --expires {duration} --name t{len(duration)}",
            f"alarms silence service:web --for {duration}",
            f"git set shop --poll {duration}",
            f"run rare --timeout {duration}",
        ):
            output = site.run(*command.split())[1]
            assert "internal server error" not in output, command
            assert "Traceback" not in output, command
    check_every_list_answers(site)


@covers("a small file in the data directory is damaged")
@pytest.mark.parametrize("content", [b"", b"\xff\0{" * 50, b"[1]"])
def test_node_starts_with_damaged_files(site: Site, content: bytes) -> None:
    """Only the log, the keys and the node's settings cannot be replaced."""
    with HttpReceiver() as receiver:
        site.deploy(web_service() + f'log_export "all" {{ url = "{receiver.url}" }}\n')
        data = site.directory / ".mill-dev/node-1"
        wait_for(lambda: site.get() and any(data.glob("log-export/*")))
        site.mill("dev", "kill", "node-1")
        (data / "curves").touch()
        kept = {"log", "identity", "cluster.key", "node.json", "node.log", "mounts", "volumes"}
        for path in data.rglob("*"):
            if path.is_file() and path.relative_to(data).parts[0] not in kept:
                path.write_bytes(content)
        site.mill("dev", "start", "node-1")
        site.wait_until_serving("v1")
        site.deploy(web_service("v2"))
        site.mill("logs", "web")
        check_every_list_answers(site)


def make_container_settings(rng: random.Random) -> str:
    def path() -> str:
        return quote("/x" + random_text(rng, [*"ab ,:=\\'\"é%-", "/y"], 200))

    def text() -> str:
        return quote(random_text(rng, [*PRINTABLE, "é", "\n", "\t", "\0"], 2000))

    def limit() -> str:
        # Whether the other limits may be raised depends on the machine.
        name = rng.choice(["core", "cpu", "fsize", "locks", "rss", "rttime"])
        return f"{name} = {rng.choice([10**8, 2**63 - 1, quote('100000:100000')])}"

    settings = [
        f"cpu_max = {rng.choice([0.05, 0.051, 1024])}",
        f"memory_max = {quote(rng.choice(['64M', '64000001', '1T']))}",
        f"shm_size = {quote(rng.choice(['4K', '4001', '16T']))}",
        f"hostname = {quote(random_text(rng, 'aZ0-.', 64))}",
        f"user = {quote(rng.choice(['0', '65535:65536', '2147483647', '007', '4294967295']))}",
        f"groups = [{', '.join(str(2**31 - 1 - number) for number in range(64))}]",
        f"workdir = {path()}",
        f"tmpfs = [{path()}]",
        f"file {path()} {{ content = {text()} }}",
        f'volume "scratch" {{ path = {path()}; ephemeral = true }}',
        f"env {{ {quote(random_text(rng, 'a.é -0', 256))} = {text()} }}",
        f"hosts {{ {quote(random_text(rng, 'aZ0_.-', 253))} = {quote('::1')} }}",
        f"ulimits {{ {limit()} }}",
        f"timeout = {quote(rng.choice(['30d', '1m1ms']))}",
    ]
    return "\n".join(rng.sample(settings, 5))


def test_runc_starts_every_accepted_container(site: Site) -> None:
    rng, tasks = random.Random(63), {}
    while len(tasks) < 40:
        name = f"task-{len(tasks)}"
        task = shell_workload(name, "true", make_container_settings(rng), kind="task")
        task = task.replace('"scratch"', f'"{name}"')
        if not read_texts(task.replace("REG", site.registry)).problems:
            tasks[name] = task
    site.deploy("".join(tasks.values()))
    results = {name: site.run("run", name) for name in tasks}
    failed = {name: output[-400:] for name, (code, output) in results.items() if code}
    assert not failed, str(failed)
