"""Values that another program cannot use, and values at the limits of what mill accepts."""

from __future__ import annotations

import random

from cryptography.hazmat.primitives.asymmetric import ec

from tests.edge.test_accepted_values import (
    NAMES,
    P256,
    create_certificate,
    create_with_openssl,
    create_with_wrong_rsa_key,
)
from tests.failures.rows import covers
from tests.failures.scenarios_outside import fetch_certificate
from tests.failures.site import Site, shell_workload, wait_for, web_service
from tests.language.manifests import read_texts
from tests.support.accepted_values import PRINTABLE, quote, random_text


@covers("a renewed certificate cannot be used")
def test_unusable_certificate_is_reported_while_the_previous_one_is_served(site: Site) -> None:
    good = create_with_openssl(*P256)
    site.mill("secret", "set", "app", stdin=good)
    site.deploy(web_service().replace("{ }", '{ tls_secret = "app" }'))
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
    site.wait_for_alarm("certificate:app", "repeats", also=["service:web"])
    assert fetch_certificate(site) in good
    site.mill("secret", "set", "app", stdin=(renewed := create_with_openssl(*P256)))
    wait_for(lambda: fetch_certificate(site) in renewed)
    site.wait_for_no_alarms()


def make_container_settings(rng: random.Random) -> str:
    def path() -> str:
        return quote("/x" + random_text(rng, [*"ab ,:=\\'\"é%-", "/y"], 200))

    def text() -> str:
        return quote(random_text(rng, [*PRINTABLE, "é", "\n", "\t", "\0"], 2000))

    def limit() -> str:
        name = rng.choice(["core", "cpu", "fsize", "locks", "msgqueue", "rss", "rttime"])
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
    assert failed == {}
