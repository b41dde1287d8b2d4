"""Every spelling of a production host is replaced in an environment and a preview, or reported."""

from __future__ import annotations

import base64
import json
import random
import re
from collections.abc import Callable
from urllib.parse import quote

import msgspec
import pytest

from reconciler.language.environment import EnvironmentSettings, rewrite_for_environment
from reconciler.language.host_replacement import HostReplacer
from reconciler.language.preview_rewriting import rewrite_for_preview
from reconciler.language.production_hosts import MAX_HOST_WARNINGS, ProductionHostDetector
from reconciler.language.read import ManifestReadResult, read_manifest
from reconciler.language.spec import LiteralTextPart, Manifest, SecretRef
from tests.language.helpers import NAMESPACE

STAGING = EnvironmentSettings(name="staging", source="stage", host="staging.example.com")
ROUTES = """
route "example.com" { }
route "api.example.com" { }
route "bücher.example.com" { }
route "www.example.com" { redirect = "https://example.com" }
route "old.example.org" { redirect = "https://www.example.com" }
route "docs.example.com" { redirect = "https://example.com/docs" }
"""
HOSTS = {
    f"{prefix}example.com": f"{prefix}staging.example.com"
    for prefix in ("", "api.", "xn--bcher-kva.")
}


def build_detector() -> ProductionHostDetector:
    return ProductionHostDetector([*HOSTS, "old.example.org"], STAGING.host, [5432])


def read_service(body: str, rest: str = "") -> ManifestReadResult:
    text = f'service "web" {{\nport = 80\n{body}\n}}\n{rest}'
    reading = read_manifest({"a.mill": text.encode(), "./": b"c" * 40})
    assert reading.problems == ()
    return reading


@pytest.fixture(scope="module")
def replacer() -> HostReplacer:
    return HostReplacer(read_service(f'image = "a"\n{ROUTES}').manifest, HOSTS)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("https://robot:w@rd@api.example.com/v1", "https://robot:w@rd@api.staging.example.com/v1"),
        ("smtp://a@example.com:pw@example.com", "smtp://a@example.com:pw@staging.example.com"),
        ("mqtt://mosquitto:pw@example.com", "mqtt://mosquitto:pw@staging.example.com"),
        ("https://from:pw@example.com", "https://from:pw@staging.example.com"),
        ("a=b; Domain=.example.com", "a=b; Domain=.staging.example.com"),
        ("https://*.example.com", "https://*.staging.example.com"),
        ("https://WWW.Example.COM.:8443/", "https://staging.example.com.:8443/"),
        ("old.example.org,example.com", "staging.example.com,staging.example.com"),
        ("?b=https%3A%2F%2Fexample.com%2F", "?b=https%3A%2F%2Fstaging.example.com%2F"),
        ("%252F%252Fexample%252Ecom", "%252F%252Fstaging%252Eexample%252Ecom"),
        (r"^https://api\.example\.com$", r"^https://api\.staging\.example\.com$"),
        (r"^(.+\\.)?example\\.com", r"^(.+\\.)?staging\\.example\\.com"),
        (r"\b(a|b)[.]example[.]com\b", r"\b(a|b)[.]staging[.]example[.]com\b"),
        (
            r'"\u002F\/example.com\nexample.com"',
            r'"\u002F\/staging.example.com\nstaging.example.com"',
        ),
        ("https://Bücher.example.com", "https://xn--bcher-kva.staging.example.com"),
        ("//b%C3%BCcher.example.com", "//xn--bcher-kva.staging.example.com"),
        ("${HOST:-example.com}", "${HOST:-staging.example.com}"),
    ],
)
def test_spelling_is_replaced_and_needs_no_warning(
    replacer: HostReplacer, value: str, expected: str
) -> None:
    assert replacer.replace(value) == expected
    assert build_detector().find(expected) == []


@pytest.mark.parametrize(
    "value",
    [
        "ada@example.com, Bob <bob@mail.example.com>",
        "mailto:ada@example.com",
        '{"from":"ada@example.com","domain":"@example.com"}',
        "https://login.test/users/ada@example.com?hint=ada%40example.com",
        "smtp://ada%40example.com:word@smtp.test",
        "notexample.com my-example.com example.com.test example.community com.example.app",
        "https://staging.example.com .staging.example.com cdn.staging.example.com *.com",
    ],
)
def test_mail_address_or_other_host_is_neither_replaced_nor_reported(
    replacer: HostReplacer, value: str
) -> None:
    assert (replacer.replace(value), build_detector().find(value)) == (value, [])


@pytest.mark.parametrize(
    ("value", "reported"),
    [
        ("https://cdn.example.com", "cdn.example.com"),
        ("https://docs.example.com/start", "docs.example.com"),
        ("git@example.com:team/app.git", "example.com"),
        ("presto:word@example.com", "example.com"),
        ("ssh -p 22 deploy@example.com", "example.com"),
        ("https://robot:wo/rd@api.example.com", "api.example.com"),
        (r"example\.(?:net|com)", "example.com"),
        ("mysql -hexample.com", "example.com"),
        ("请访问example.com了解", "example.com"),
        (base64.b64encode(b"url: https://api.example.com").decode(), "api.example.com"),
        ("postgres://u:p@staging.example.com:5432/a", "the raw port staging.example.com:5432"),
    ],
)
def test_uncertain_spelling_is_kept_and_reported(
    replacer: HostReplacer, value: str, reported: str
) -> None:
    assert (replacer.replace(value), build_detector().find(value)) == (value, [reported])


@pytest.mark.parametrize(
    ("hosts", "value", "expected"),
    [
        ({"shop.a.com": "s.a.com"}, ".a.com *.a.com a.com", ".s.a.com *.a.com a.com"),
        ({"*.a.com": "*.s.a.com"}, "*.a.com a.com db.a.com", "*.s.a.com s.a.com db.a.com"),
        ({"a.com": "x.p.io", "b.a.com": "x-b.p.io"}, ".a.com .b.a.com", ".p.io .x-b.p.io"),
        ({"a.co.uk": "s.a.co.uk"}, "*.co.uk .a.co.uk", "*.co.uk .s.a.co.uk"),
    ],
)
def test_domain_is_replaced_only_by_one_that_covers_the_new_hosts(
    hosts: dict[str, str], value: str, expected: str
) -> None:
    assert HostReplacer(Manifest(), hosts).replace(value) == expected


EVERY_PLACE = """
build { args { URL = "URL_VALUE" } }
command = ["run", "--url=URL_VALUE"]
entrypoint = ["URL_VALUE"]
env { A = "https://robot:${secret(db.key)}@HOST_VALUE" }
file "/a" { content = "URL_VALUE" }
health { command = ["curl", "URL_VALUE"] }
route "example.com" {
  headers { link = "URL_VALUE" }
  request_headers { origin = "URL_VALUE" }
  error_page = "See URL_VALUE"
}
route "example.com" { path = "/old"; redirect = "https://example.com/new" }
route "api.example.com" { maintenance = "See URL_VALUE" }
"""
TASK = 'task "job" { image = "a"; command = ["URL_VALUE"] }'


@pytest.mark.parametrize("is_preview", [False, True])
@pytest.mark.parametrize(
    ("host", "warning_count"), [("api.example.com", 0), ("cdn.example.com", 11)]
)
def test_host_is_replaced_or_reported_in_every_place(
    is_preview: bool, host: str, warning_count: int
) -> None:
    body, task = (
        text.replace("URL_VALUE", "https://HOST_VALUE/hunter2").replace("HOST_VALUE", host)
        for text in (EVERY_PLACE, TASK)
    )
    reading = read_service(body, task)
    manifest = (
        rewrite_for_preview(reading, NAMESPACE)
        if is_preview
        else rewrite_for_environment(reading, STAGING)
    ).reading.manifest
    detector = ProductionHostDetector(HOSTS, NAMESPACE.domain if is_preview else STAGING.host, ())
    warnings = detector.describe_remaining_hosts((*manifest.services, *manifest.tasks))
    assert len(warnings) == msgspec.json.encode(manifest).count(host.encode()) == warning_count
    assert all(host in warning and "hunter2" not in warning for warning in warnings)
    start, secret, _ = manifest.services[0].env[0].value
    assert (start, type(secret)) == (LiteralTextPart("https://robot:"), SecretRef)


def test_path_in_command_is_kept_because_the_image_is_shared() -> None:
    reading = read_service(f'image = "a"; command = ["serve", "/srv/example.com/"]\n{ROUTES}')
    (web,) = rewrite_for_environment(reading, STAGING).reading.manifest.services
    assert web.command == ("serve", "/srv/example.com/")
    (warning,) = build_detector().describe_remaining_hosts([web])
    assert warning.startswith("command of web-staging may lead to production: it names example.com")


def test_health_check_of_localhost_is_kept_although_a_route_has_that_host() -> None:
    body = 'image = "a"\nroute "localhost" { }\nhealth { command = ["curl", "localhost:80"] }'
    (web,) = rewrite_for_environment(read_service(body), STAGING).reading.manifest.services
    assert web.health.command == ("curl", "localhost:80")
    assert ProductionHostDetector(["localhost"], STAGING.host, ()).find("localhost:80") == []


def test_number_of_warnings_is_limited() -> None:
    variables = "\n".join(f'V{number} = "cdn.example.com"' for number in range(60))
    services = read_service(f'image = "a"\nenv {{\n{variables}\n}}').manifest.services
    *shown, summary = build_detector().describe_remaining_hosts(services)
    assert (len(shown), summary) == (MAX_HOST_WARNINGS, "10 more values may lead to production")


_FRAMES = (
    "{}",
    "https://{}/a",
    "wss://u:p@{}:8443",
    "a,{},b",
    "x\n{}.\n",
    ".{}",
    "//*.{}",
    "u:p@{}",
)
_ENCODINGS: tuple[Callable[[str], str], ...] = (
    str,
    json.dumps,
    re.escape,
    lambda text: quote(text, safe=""),
    lambda text: json.dumps(text).replace("/", "\\/"),
)


@pytest.mark.slow
def test_generated_spelling_becomes_that_of_the_new_host_or_is_reported(
    replacer: HostReplacer,
) -> None:
    rng, replaced_count = random.Random(47), 0
    counterparts = {"example.com": "", "api.example.com": "api.", "www.example.com": ""}
    for _ in range(2_000):
        host = rng.choice([*counterparts, "cdn.example.com"])
        spelled = "".join(rng.choice((letter, letter.upper())) for letter in host)
        frame = rng.choice(_FRAMES)
        value = frame.format(spelled)
        expected = frame.format(f"{counterparts.get(host, '?')}staging.example.com")
        for encode in rng.choices(_ENCODINGS, k=rng.randrange(3)):
            value, expected = encode(value), encode(expected)
        result = replacer.replace(value)
        if result == value:
            assert build_detector().find(result), value
        else:
            replaced_count += 1
            assert (result, build_detector().find(result)) == (expected, []), value
    assert replaced_count > 1_100


@pytest.mark.parametrize("unit", ["%2525252e", "é.com ", "a@example.com ", "/a/b.com ", "example "])
def test_value_over_the_scan_limit_is_reported_and_others_are_scanned(unit: str) -> None:
    (web,) = read_service('image = "a"\nenv { A = "a"; B = "cdn.example.com" }').manifest.services
    large = msgspec.structs.replace(web.env[0], value=(LiteralTextPart(unit * 50_000),))
    web = msgspec.structs.replace(web, env=(large, web.env[1]))
    found, unscanned = build_detector().describe_remaining_hosts([web])
    assert found.startswith("env B of web may lead to production: it names cdn.example.com")
    assert unscanned.startswith("env A of web may lead to production: not scanned")


def test_ordinary_text_of_the_largest_deploy_is_scanned_to_its_end() -> None:
    text = "location /static { proxy_set_header Host $host; expires 30d; }\n" * 8_000
    assert build_detector().find(f"{text} cdn.example.com") == ["cdn.example.com"]
