"""Tests for rewriting a manifest as a permanent environment, such as staging."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from reconciler.language.environment import (
    EnvironmentManifest,
    EnvironmentSettings,
    map_environment_hosts,
    rewrite_for_environment,
)
from reconciler.language.preview_rewriting import rewrite_for_preview
from reconciler.language.read import read_manifest
from reconciler.language.shared_limits_and_parsers import NAME_RE, SECRET_NAME_RE
from reconciler.language.spec import (
    LiteralTextPart,
    ServiceAddressRef,
    container_secret_names,
    referenced_resources,
)
from reconciler.language.suffixed_names import environment_secret_name
from tests.language.helpers import NAMESPACE

STAGING = EnvironmentSettings(name="staging", source="shop-staging", host="staging.example.com")
MANIFEST = """
service "web" {
  image = "web:v1.0"; port = 80; replicas = 3; depends_on = ["db"]; watch = "1m"
  follow = "v1.*"; registry_auth = "registry"
  env {
    SELF = "https://shop.example.com/x"
    DB   = "${service.db.address}"
    KEY  = "${secret(db.password)}"
  }
  file "/etc/mail" { content = "${secret(smtp.url)}" }
  folder "media" { path = "/media" }
  route "shop.example.com" {
    tls_secret = "certificate"; auth = "logins"
    headers { access-control-allow-origin = "https://shop.example.com" }
  }
  route "shop.example.com" { path = "/admin"; forward_auth = "http://sso.mill/check" }
  route "shop.example.com" { path = "/docs"; redirect = "https://docs.example.org" }
  route "www.example.com" { redirect = "https://shop.example.com" }
}
service "sso" { image = "sso:v1"; port = 80; per_node = true; network = "inner" }
service "db" {
  image = "db:v1"; port = 5432
  listen "tcp" { port = 5432 }
  volume "db" {
    path = "/data"; size = "1G"
    backup { schedule = "0 3 * * *"; to = "s3:https://s3.example.com/b"; secret = "s3" }
  }
}
task "mails" { image = "web:v1"; schedule = "0 8 * * *" }
alarm "team" { slack = "slack.url" }
"""


def rewrite(text: str = MANIFEST, **changes: object) -> EnvironmentManifest:
    reading = read_manifest({"a.mill": text.encode()})
    assert reading.problems == ()
    return rewrite_for_environment(reading, replace(STAGING, **changes))


def test_environment_shares_nothing_but_images_with_production() -> None:
    production = read_manifest({"a.mill": MANIFEST.encode()}).manifest
    staging = rewrite()
    assert staging.problems == ()
    production_resources, staging_resources = (
        {
            (resource.kind, resource.name)
            for spec in (*manifest.services, *manifest.tasks)
            for resource in referenced_resources(spec)
        }
        for manifest in (production, staging.reading.manifest)
    )
    assert {kind for kind, _ in production_resources & staging_resources} == {"image"}
    assert staging.reading.manifest.alarms == ()


def test_environment_keeps_replicas_schedules_and_backups() -> None:
    manifest = rewrite().reading.manifest
    db, sso, web = manifest.services
    assert (web.name, web.replicas, web.watch_ms, web.follow) == ("web-staging", 3, 60_000, "v1.*")
    assert (sso.per_node, web.preview_alias, web.name_in_manifest) == (True, None, "web")
    assert [(task.name, task.schedule) for task in manifest.tasks] == [
        ("mails-staging", "0 8 * * *")
    ]
    (volume,) = db.volumes
    assert volume.backup
    assert (volume.name, volume.backup.schedule) == ("db-staging", "0 3 * * *")


def test_references_lead_to_the_environment() -> None:
    db, sso, web = rewrite().reading.manifest.services
    env = {variable.key: variable.value for variable in web.env}
    assert env["DB"] == (ServiceAddressRef("db-staging"),)
    assert env["SELF"] == (LiteralTextPart("https://staging.example.com/x"),)
    assert env["MILL_ENVIRONMENT"] == (LiteralTextPart("staging"),)
    assert (web.depends_on, web.folders[0].name) == (("db-staging",), "media-staging")
    root, admin, docs = web.routes
    assert {route.host for route in web.routes} == {"staging.example.com"}
    assert root.headers[0].value == "https://staging.example.com"
    assert admin.forward_auth == "http://sso-staging.mill/check"
    assert docs.redirect == "https://docs.example.org"
    assert web.network == db.network != sso.network
    assert not NAME_RE.fullmatch(web.network), "no manifest can join it"


def test_only_allowed_secrets_are_those_of_production() -> None:
    *_, web = rewrite(shared_secrets=("smtp.*", "registry")).reading.manifest.services
    assert container_secret_names(web) == ["db.password-staging", "smtp.url"]
    assert (web.registry_auth, web.routes[0].tls_secret) == ("registry", "certificate-staging")


def test_long_names_stay_valid_and_distinct() -> None:
    text = "\n".join(f'service "{"a" * 39}{end}" {{ image = "a:v1" }}' for end in "bc")
    names = {spec.name for spec in rewrite(text).reading.manifest.services}
    assert len(names) == 2
    assert all(NAME_RE.fullmatch(name) and name.endswith("-staging") for name in names)
    assert SECRET_NAME_RE.fullmatch(environment_secret_name("s" * 128, "staging", ()) + ".crt")


@pytest.mark.parametrize(
    "prefixes",
    [
        {"shop.example.com": ""},
        {"example.com": "", "api.example.com": "api."},
        {"shop.example.com": "shop.", "api.example.com": "api."},
        {"*.example.com": "*."},
        {"example.com": "", "*.example.com": "*.", "*": "any-1."},
        {"*": ""},
        {"example.com": "", "*": "*."},
        {"a.com": "a.com.", "a.org": "a.org."},
        {"staging.example.com": "", "cdn.example.org": "cdn.example.org."},
    ],
    ids=str,
)
def test_common_domain_is_replaced_by_environment_host(prefixes: dict[str, str]) -> None:
    assert map_environment_hosts(prefixes, "staging.example.com") == {
        host: f"{prefix}staging.example.com" for host, prefix in prefixes.items()
    }


_HOSTS = st.builds(
    lambda wildcard, labels: ".".join([*wildcard, *labels]) or "*",
    st.sampled_from([(), ("*",)]),
    st.lists(st.sampled_from("abs"), max_size=3),
)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.sets(_HOSTS, max_size=5))
def test_different_hosts_stay_different_and_below_environment_host(hosts: set[str]) -> None:
    mapped = set(map_environment_hosts(hosts, "s").values())
    assert len(mapped) == len(hosts)
    assert all(f".{host}".endswith(".s") and "*" not in host[1:] for host in mapped)


def test_route_without_environment_host_is_a_problem_at_its_line() -> None:
    text = 'service "web" {\n image = "a:v1"; port = 80\n route "a.com" { }\n}'
    (problem,) = rewrite(text, host="").problems
    assert (problem.line, problem.hint) == (
        3,
        "set one with: mill git set shop-staging --environment-host HOST",
    )
    assert rewrite('service "worker" { image = "a:v1" }', host="").problems == ()


def test_build_secret_must_be_shared_and_keeps_the_image_of_production() -> None:
    text = 'service "web" { build { secrets = ["npm"] } }'
    (problem,) = rewrite(text, shared_secrets=("smtp",)).problems
    assert problem.hint.endswith("mill git set shop-staging --secrets smtp,npm")
    allowed = rewrite(text, shared_secrets=("npm",))
    (production,) = read_manifest({"a.mill": text.encode()}).manifest.services
    assert (allowed.problems, allowed.reading.manifest.services[0].image) == ((), production.image)


def test_preview_of_environment_uses_its_secrets_and_backups() -> None:
    namespace = replace(NAMESPACE, secrets=("*",), environment="staging")
    preview = rewrite_for_preview(read_manifest({"a.mill": MANIFEST.encode()}), namespace)
    *_, web = preview.reading.manifest.services
    assert (web.name, web.environment) == ("web-login", None)
    assert container_secret_names(web) == ["db.password-staging", "smtp.url-staging"]
    assert preview.volumes == {"db-login": "db-staging"}


@pytest.mark.parametrize("customer", ["bakery.test", "bakery.example.com", "*.bakery.test", "*"])
def test_production_only_host_changes_no_environment_or_preview(customer: str) -> None:
    plain = """
    service "web" { image = "web:v1"; port = 80; route "shop.example.com" { }
    }
    service "api" { image = "api:v1"; port = 80
    }"""
    routes = f"""
    route "{customer}" {{ path = "/admin"; auth = "logins"; production_only = true }}
    route "www.bakery.test" {{ redirect = "bakery.test"; production_only = true }}"""
    extended = plain.replace("{ }", "{ }" + routes).replace(
        "80\n", f'80; route "{customer}" {{ }}\n'
    )
    before, after = (read_manifest({"app.mill": text.encode()}) for text in (plain, extended))
    assert before.problems == after.problems == ()
    for rewrite, target in ((rewrite_for_environment, STAGING), (rewrite_for_preview, NAMESPACE)):
        result = rewrite(after, target)
        assert result.problems == ()
        assert result.reading.manifest == rewrite(before, target).reading.manifest
