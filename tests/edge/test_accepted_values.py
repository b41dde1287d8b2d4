"""A real Envoy accepts whatever mill accepts, and one value that it rejects harms no other."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

import click
import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from msgspec.structs import replace

from reconciler.cli.options import trusted_proxies_option
from reconciler.edge.envoy.validation import find_rejected, validate_certificates, validate_routes
from reconciler.edge.routing_table import EdgeRoutingTable, PathRoute, build_edge_routing_table
from reconciler.fsm.state import State
from reconciler.language.routes import MAX_HEADERS, MAX_PAGE_BYTES, ROUTE_SCHEMA
from reconciler.language.spec import HeaderField, Route, ServiceSpec
from reconciler.ledger.certificate_cache import CertificateWithHosts
from reconciler.pki.basic_auth import MAX_LOGINS, parse_basic_auth_logins
from reconciler.pki.certificates import CertificateError
from reconciler.pki.pem import parse_host_certificate
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness, new_ingress, start_envoy_harness
from tests.edge.helpers import certificate_warnings
from tests.edge.hosts import FakePublicCa, serial_number
from tests.edge.nodes import HOST, EdgeNode
from tests.edge.states import (
    CLUSTER_KEY,
    FakeLedger,
    service_spec,
    with_alloc,
    with_live_service,
    with_secret,
)
from tests.edge.unusual_certificates import (
    NAMES,
    P256,
    create_certificate,
    create_with_openssl,
    create_with_wrong_rsa_key,
)
from tests.language.manifests import read_texts
from tests.support.accepted_values import PRINTABLE, generate_accepted_services, quote, random_text
from tests.support.fuzz import EXAMPLE_MULTIPLIER

pytestmark = pytest.mark.slow

LONGEST_HOST = ".".join(["k" * 63] * 3 + ["k" * 61])
LONGEST_PATH = "/" + "k" * 1023  # `k` has the most case variants in a regular expression
LONGEST_NAME = "n" * 40
PATH_PARTS = [*"akS0._~!$&'()+,;=:@%/-", "%2F", "%2e", "%00", "%C3%A9", "%25", "%5C", "%3f"]
LARGEST_HEADERS = "\n".join(
    [f'"{"%" * 256}" = {quote("%" * 4096)}', f"wide = {quote('😀' * 4096)}"]
    + [f'h{number} = "v"' for number in range(MAX_HEADERS - 2)]
)
LARGEST_ATTRIBUTES = {
    "path": quote(LONGEST_PATH),
    "port": "65535",
    "websocket": "true",
    "strip_prefix": "true",
    "trailing_slash": "true",
    "tls": "true",
    "tls_secret": quote("s" * 124),
    "protocol": '"h2c"',
    "auth": quote("s" * 128),
    "forward_auth": quote(f"http://{LONGEST_NAME}.mill{LONGEST_PATH}"),
    "auth_headers": f"[{', '.join(quote(f'{number:044}') for number in range(32))}]",
    "allow": f"[{', '.join(quote(f'2001:db8:{number:x}::/48') for number in range(5000))}]",
    "rate": '"1000000/d"',
    "rate_total": '"1000000/s"',
    "max_body": '"1T"',
    "timeout": '"30d"',
    "sticky": "true",
    "compress": "true",
    "production_only": "true",
    "error_page": quote("%" * MAX_PAGE_BYTES),
}
LARGEST_BLOCKS = {
    "headers": LARGEST_HEADERS,
    "request_headers": LARGEST_HEADERS,
    "split": f"{LONGEST_NAME} = 100",
}
LARGEST_REDIRECT = {
    "path": quote("/" + "a/" * 511 + "a"),
    "redirect": quote(f"https://{LONGEST_HOST}:65535{LONGEST_PATH}"),
    "permanent": "true",
}
LARGEST_MAINTENANCE = {"maintenance": quote("é" * (MAX_PAGE_BYTES // 2))}


def format_route(
    host: str, attributes: dict[str, str], blocks: dict[str, str] | None = None
) -> str:
    lines = [f"{name} = {value}" for name, value in attributes.items()]
    lines += [f"{name} {{\n{body}\n}}" for name, body in (blocks or {}).items()]
    return f"route {quote(host)} {{\n" + "\n".join(lines) + "\n}\n"


def build_state(*specs: ServiceSpec) -> State:
    state = State()
    for number, spec in enumerate(specs, 1):
        state = with_live_service(state, spec, f"127.77.0.{number}")
    return state


async def test_envoy_serves_the_largest_value_of_every_route_attribute(
    harness: EnvoyHarness,
) -> None:
    assert {*LARGEST_ATTRIBUTES, *LARGEST_REDIRECT, *LARGEST_MAINTENANCE} == set(
        ROUTE_SCHEMA.attributes
    )
    assert set(LARGEST_BLOCKS) == set(ROUTE_SCHEMA.blocks)
    routes = (
        format_route(LONGEST_HOST, LARGEST_ATTRIBUTES, LARGEST_BLOCKS)
        + format_route("moved.test", LARGEST_REDIRECT)
        + format_route("paused.test", LARGEST_MAINTENANCE)
    )
    result = read_texts(
        f'service "web" {{\nimage = "a"\nport = 80\n{routes}}}',
        f'service "{LONGEST_NAME}" {{\nimage = "a"\nport = 80\n}}',
    )
    assert result.problems == ()
    table = build_edge_routing_table(build_state(*result.manifest.services))
    assert (await harness.publish(table)).error == ""
    assert (await harness.get("moved.test", "/" + "a/" * 512)).status_code == 308
    assert len((await harness.get("paused.test")).content) == MAX_PAGE_BYTES
    assert (await harness.get(LONGEST_HOST, LONGEST_PATH.upper() + "/a")).status_code == 403


async def test_envoy_accepts_every_form_of_a_trusted_proxy(tmp_path: Path) -> None:
    texts = (
        "0.0.0.0/0 ::/0 10.0.0.0/8 10.0.0.5 10.0.0.5/32 10.0.0.0/255.0.0.0 10.1.2.3/9 0.0.0.0",
        "::1 0::1 ::ffff:10.0.0.5 ::ffff:0:0/96 fe80::1 fe80::1%a fe80::1%b fe80::%a/64 fe80::/64",
    )
    command = click.command()(trusted_proxies_option()(lambda trusted: trusted))
    trusted = command.main([f"--trusted-proxy={text}" for text in texts], standalone_mode=False)
    ingress = replace(new_ingress(trusted), proxy_protocol_from=trusted)
    async with start_envoy_harness(tmp_path, ingress) as harness:
        assert (await harness.get("unknown.test")).status_code == 404


def make_random_route(rng: random.Random) -> str:
    def path() -> str:
        return "/" + random_text(rng, PATH_PARTS, 300)

    def text() -> str:
        return random_text(rng, [*PRINTABLE, "%", "%REQ(x)%", "é", "😀", "\\1"], 200)

    def rate() -> str:
        period = rng.choice(["s", "m", "d", "7s", "86399s", "0s"])
        return f"{rng.choice([1, 7, 1_000_000])}/{period}"

    def headers() -> str:
        known = ["x-real-ip", "alt-svc", "content-type", "x-envoy-retry-on", "x-forwarded-proto"]
        name = rng.choice([*known, random_text(rng, "a0!#$%&'*+.^_`|~-", 20)])
        many = "".join(f'\nh{number} = "v"' for number in range(rng.choice([0] * 40 + [1001])))
        return f'"{name}" = {quote(rng.choice(["", text()]))}{many}'

    networks = ["::/0", "0.0.0.0/0", "::ffff:1.2.3.4", "::ffff:0:0/96", "fe80::%a/64", "fe80::1%b"]
    values: dict[str, Callable[[], str]] = {
        "strip_prefix": lambda: "true",
        "sticky": lambda: "true",
        "allow": lambda: f"[{quote(rng.choice(networks))}]",
        "forward_auth": lambda: quote(f"http://sso.mill{path()}{rng.choice(['', '?a=', '/*'])}"),
        "rate": lambda: quote(rate()),
        "rate_total": lambda: quote(rate()),
        "max_body": lambda: str(rng.choice([1000, 2**32, 10**12])),
        "timeout": lambda: quote(rng.choice(["1ms", "30d", "1h1ms"])),
        "maintenance": lambda: quote(text() + "\0"),
        "error_page": lambda: quote(text()),
    }
    attributes = {name: values[name]() for name in rng.sample(sorted(values), 3)}
    if rng.random() < 0.2:
        attributes = {"redirect": quote(rng.choice(["", "http://a_b.test:01"]) + path())}
    blocks = {rng.choice(["headers", "request_headers"]): headers()}
    host = rng.choice(["", "*."]) + random_text(rng, [*"a0_-.", "ü"], 30)
    return format_route(
        rng.choice([host, host, "*"]), {"path": quote(path()), **attributes}, blocks
    )


async def test_envoy_accepts_every_accepted_route() -> None:
    routes = [
        (host.host, path)
        for spec in generate_accepted_services(make_random_route, 60)
        for host in build_edge_routing_table(build_state(spec)).hosts
        for path in host.paths
    ]
    rejected = await find_rejected(routes, validate_routes)
    assert [(reason, str(route)[:600]) for route, reason in rejected.items()] == []


async def test_envoy_serves_https_for_every_accepted_host(harness: EnvoyHarness) -> None:
    def make_route(rng: random.Random) -> str:
        host = rng.choice(["", "*."]) + random_text(rng, [*"a0_-..", "ü", "xn--"], 80)
        return format_route(host, {})

    hosts = {spec.routes[0].host for spec in generate_accepted_services(make_route, 80)}
    issued = FakePublicCa().issue(HOST)
    certificate = parse_host_certificate(issued.chain + issued.key, "secret app")
    sites = tuple(
        CertificateWithHosts(f"secret-{number}", (host,), certificate)
        for number, host in enumerate(sorted({*hosts, LONGEST_HOST, "1.2.3.4", "*"}))
    )
    assert (await harness.publish(EdgeRoutingTable(sites=sites))).error == ""


async def test_envoy_accepts_the_logins_of_every_secret() -> None:
    rng, parts = random.Random(63), [*"aaab:: \t#\n\n\r\x00\x0b\x1f\x85é", "{SHA}", "A" * 27 + "="]
    secrets = [random_text(rng, parts, 60) for _ in range(300 * EXAMPLE_MULTIPLIER)]
    secrets += ["a:1\na :2", "\n".join(f"{number:0100}:x" for number in range(MAX_LOGINS + 1))]
    rules = Route(host=HOST, auth="logins")
    routes = [
        (
            HOST,
            PathRoute(f"/{number}", "web", rules=rules, users=parse_basic_auth_logins(text).users),
        )
        for number, text in enumerate(secrets)
    ]
    rejected = await find_rejected(routes, validate_routes)
    assert [(reason, route.users[:5]) for (_, route), reason in rejected.items()] == []


@pytest.mark.parametrize(
    ("create", "reason"),
    [
        (lambda: create_with_openssl(*P256, "-pkeyopt", "ec_param_enc:explicit"), "encoding"),
        (lambda: create_with_openssl("rsa-pss", "-pkeyopt", "rsa_keygen_bits:2048"), "RSA-PSS"),
        (
            lambda: create_certificate(ec.generate_private_key(ec.SECP256R1()), [NAMES, NAMES]),
            "repeats the extension",
        ),
    ],
)
def test_certificate_that_envoy_cannot_use_is_refused_with_the_reason(
    create: Callable[[], str], reason: str
) -> None:
    with pytest.raises(CertificateError, match=reason):
        parse_host_certificate(create(), "secret app")


async def test_envoy_accepts_every_accepted_certificate() -> None:
    rng = random.Random(63)
    curves = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1, ec.SECP256K1, ec.SECP224R1)
    keys = [*(ec.generate_private_key(curve()) for curve in curves)]
    keys += [rsa.generate_private_key(exponent, 2048) for exponent in (3, 65537)]
    extensions = [
        NAMES,
        x509.SubjectAlternativeName([x509.RFC822Name("a@example.com")]),
        x509.BasicConstraints(True, None),
        x509.KeyUsage(False, False, True, *[False] * 6),
        x509.KeyUsage(True, *[False] * 8),
        x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.CLIENT_AUTH]),
        x509.TLSFeature([x509.TLSFeatureType.status_request]),
        x509.TLSFeature([x509.TLSFeatureType.status_request_v2]),
        x509.UnrecognizedExtension(x509.ExtensionOID.KEY_USAGE, b"\x01"),
        x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b""),
    ]
    forms = [serialization.PrivateFormat.PKCS8, serialization.PrivateFormat.TraditionalOpenSSL]
    accepted = {}
    for _ in range(120 * EXAMPLE_MULTIPLIER):
        key, values = rng.choice(keys), rng.choices(extensions, k=rng.randint(0, 3))
        subject = rng.choice([f"CN={HOST}", "O=Example"])
        try:
            text = create_certificate(key, values, subject, rng.choice(forms))
            accepted[parse_host_certificate(text, "secret app")] = (key.key_size, subject, values)
        except CertificateError:
            continue
    assert len(accepted) > 15
    rejected = await find_rejected(list(accepted), validate_certificates)
    assert [(reason, accepted[certificate]) for certificate, reason in rejected.items()] == []


# -- values that got past validation, as those that an older version has stored -------------------

REJECTED_HEADERS = (HeaderField("x-long", "a" * 20_000),)
UNBUILDABLE_REDIRECT = "https://"


def build_two_services(backend: EchoBackend, *admin_routes: Route, index: int = 0) -> State:
    web = service_spec("web", backend.port, Route(host=HOST), *admin_routes)
    shop = service_spec("shop", backend.port, Route(host=f"shop{index}.test"))
    state = build_state(web, shop)
    for name in ("web", "shop"):
        state = with_alloc(state, f"{name}-aaaaaa", name, backend.address, backend.port)
    return replace(state, index=state.index + 10 * index)


async def fetch_status(node: EdgeNode, host: str, path: str) -> int:
    async with httpx.AsyncClient(trust_env=False, timeout=20) as client:
        url = f"http://{node.ingress.address}:{node.ingress.http_port}{path}"
        return (await client.get(url, headers={"host": host})).status_code


async def test_rejected_route_is_closed_and_reported_while_other_routes_are_served(
    node: EdgeNode, web: EchoBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = Route(host=HOST, path="/admin", allow=("192.0.2.0/24",))
    rejected = replace(admin, headers=REJECTED_HEADERS)
    unbuildable = Route(host=HOST, path="/old", redirect=UNBUILDABLE_REDIRECT)
    node.start(FakeLedger(build_two_services(web, rejected, unbuildable)))  # as after a reboot
    await node.wait_until_confirmed()
    await node.apply_state(build_two_services(web, rejected, unbuildable, index=1))
    for path in ("/admin", "/ADMIN/a", "/admin.json", "/x/../admin", "/old"):
        assert await fetch_status(node, HOST, path) == 503, path
    assert await fetch_status(node, HOST, "/") == await fetch_status(node, "shop1.test", "/") == 200
    closed = node.edge.list_closed_routes()
    assert [route[:3] for route in closed] == [(HOST, "/admin", "web"), (HOST, "/old", "web")]
    assert "16384 bytes" in closed[0][3]

    await node.apply_state(build_two_services(web, admin, index=2))
    assert await fetch_status(node, HOST, "/admin") == 403
    assert node.edge.list_closed_routes() == []

    # If no cause can be found, every new access rule is closed.
    await node.apply_state(build_two_services(web, index=3))
    monkeypatch.setattr("reconciler.edge.envoy.validation.get_envoy_path", lambda: "/bin/true")
    node.log.write(build_two_services(web, rejected, index=4))
    await node.wait_until(lambda edge: "Envoy rejected" in edge.last_error)
    assert await fetch_status(node, HOST, "/admin") == 503
    assert await fetch_status(node, "shop4.test", "/") == 200


async def test_rejected_certificate_is_reported_and_the_previous_one_stays(
    node: EdgeNode, web: EchoBackend
) -> None:
    authority = FakePublicCa()
    old, other = authority.issue(HOST), authority.issue("other.test")
    state = build_two_services(web, Route(host=HOST, path="/a", tls_secret="app"))
    node.enable_https().start(FakeLedger(state := with_secret(state, "app", old.chain + old.key)))
    await node.wait_until_confirmed()

    state = await node.apply_state(with_secret(state, "app", create_with_wrong_rsa_key()))
    for _ in ("running", "restarted"):
        assert (await node.https_client(HOST, authority.root).request()).serial == serial_number(
            old
        )
        (warning,) = certificate_warnings(node, state)
        assert "still serving the last valid certificate" in warning
        assert "Envoy rejects it" in warning
        await node.stop()
        await node.envoy.stop()
        node.certificates = type(node.certificates)(CLUSTER_KEY)
        node.start(FakeLedger(state))
        await node.wait_until_confirmed()

    spec = service_spec("other", web.port, Route(host="other.test", tls_secret="other"))
    state = with_secret(
        with_live_service(state, spec, "127.77.0.9"), "other", other.chain + other.key
    )
    await node.apply_state(state)
    result = await node.https_client("other.test", authority.root).request()
    assert result.serial == serial_number(other)
