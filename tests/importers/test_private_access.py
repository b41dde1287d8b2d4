"""An import never exposes a private port or a protected route."""

from __future__ import annotations

import json
import re

import pytest

from reconciler.importers.compose.lost_protection import NOBODY
from reconciler.importers.manifest_writer import ImportResult
from reconciler.language.read import read_manifest
from tests.importers.helpers import import_service, run_import

PRIVATE_ADDRESSES = [
    *("10.0.0.2", "172.17.0.1", "172.31.255.1", "192.168.1.10", "100.64.0.1", "100.127.0.1"),
    *("169.254.1.1", "fe80::1", "fd7a:115c::1", "fc00::1", "::ffff:10.0.0.2"),
]
LABEL = "traefik.http.routers.web.rule=Host(`wiki.example.com`)"
KAMAL = """
service: shop
image: acme/shop
servers: [192.0.2.1]
"""


def compose(**services: dict[str, object]) -> str:
    return json.dumps({"services": {name: {"image": "w"} | s for name, s in services.items()}})


def read_todos(result: ImportResult) -> str:
    """Return the comments from the first TODO on, as one line."""
    comments = " ".join(re.findall(r"(?m)^\s*#\s*(.*)", result.text))
    return comments.partition("TODO: ")[2]


@pytest.mark.parametrize("address", PRIVATE_ADDRESSES)
@pytest.mark.parametrize("ports", ["1883:1883", "8080:8080", "53:53/udp", "5432:5432"])
def test_port_on_a_private_address_stays_closed_with_a_todo(address: str, ports: str) -> None:
    host = f"[{address}]" if ":" in address else address
    text = compose(web={"ports": [f"{host}:{ports}"]})
    web = import_service(text)
    assert (web.routes, web.listens) == ((), ())
    expected = f"port {ports.partition(':')[0]} was published on the private address {address}."
    assert f"TODO: {expected}" in f"TODO: {read_todos(run_import(text))}"


@pytest.mark.parametrize(
    "address", ["0.0.0.0", "[::]", "203.0.113.10", "172.32.0.1", "100.128.0.1", "[2001:db8::1]"]
)
def test_port_on_a_public_address_is_opened(address: str) -> None:
    text = compose(web={"ports": [f"{address}:1883:1883", "10.0.0.2:1883:1883"]})
    assert [listen.port for listen in import_service(text).listens] == [1883]
    assert "private address" not in run_import(text).text


@pytest.mark.parametrize(
    "text",
    [
        compose(web={"ports": [{"target": 25, "published": 25, "host_ip": "10.0.0.2"}]}),
        compose(web={"ports": ["${VPN:-10.0.0.2}:25-26:25-26"]}),
        """
        services: {web: {image: w, ports: ["25:25"]}}
        networks:
          default: {driver_opts: {com.docker.network.bridge.host_binding_ipv4: 10.0.0.2}}
        """,
        KAMAL + "accessories: {mail: {service: web, image: w, port: '10.0.0.2:25:25'}}",
        KAMAL
        + "accessories: {mail: {service: web, image: w, options: {publish: '10.0.0.2:25:25'}}}",
    ],
    ids=["long syntax", "variable", "network option", "Kamal port", "Kamal option"],
)
def test_port_on_a_private_address_stays_closed_in_every_binding_syntax(text: str) -> None:
    assert import_service(text).listens == ()
    assert "private address 10.0.0.2" in read_todos(run_import(text))


@pytest.mark.parametrize("ports", ["10.0.0.2:1883:1883", "10.0.0.2:8080:8080"])
def test_block_that_the_todo_suggests_admits_only_listed_clients(ports: str) -> None:
    text = run_import(compose(web={"ports": [ports]})).text
    uncommented = re.sub(r"  #   (?=listen|route)", "", text)
    (web,) = read_manifest({"app.mill": uncommented.encode()}).require_valid().services
    assert [bool(block.allow) for block in (*web.listens, *web.routes)] == [True]


@pytest.mark.parametrize(
    ("ports", "advice"),
    [
        (["10.0.0.2:1883:1883"], 'listen "tcp" { port = 1883; allow = '),
        (["10.0.0.2:8080:8080"], 'route "web.example.com" { allow = '),
        (["80:8080", "10.0.0.2:2222:22"], 'listen "tcp" { port = 2222; to = 22; allow = '),
        (["10.0.0.2:53:53/udp"], 'first limit the port in a firewall: listen "udp" { port = 53 }'),
    ],
)
def test_todo_for_a_private_port_suggests_a_matching_listen_or_route_block(
    ports: list[str], advice: str
) -> None:
    assert advice in read_todos(run_import(compose(web={"ports": ports})))


def test_service_without_a_route_gets_no_todo_about_the_proxy() -> None:
    proxy = {"image": "traefik:3", "ports": ["10.0.0.2:80:80"]}
    text = compose(edge=proxy, web={"labels": ["traefik.docker.network=front"]})
    assert "proxy was bound" not in read_todos(run_import(text))


def test_route_from_a_traefik_label_is_kept_with_a_todo_if_the_port_was_private() -> None:
    text = compose(web={"ports": ["10.0.0.2:8080:8080"], "labels": [LABEL]})
    assert [route.host for route in import_service(text).routes] == ["wiki.example.com"]
    assert "10.0.0.2. Here everyone can reach it through the route" in read_todos(run_import(text))


@pytest.mark.parametrize(
    ("proxy", "is_reported"),
    [
        ({"ports": ["100.64.0.1:80:80", "100.64.0.1:443:443"]}, True),
        ({"ports": ["100.64.0.1:443:443"], "volumes": []}, True),
        ({"ports": ["80:80", "100.64.0.1:8443:8443"]}, True),
        ({"ports": ["100.64.0.1:80:8080"]}, True),
        ({"command": ["--entrypoints.web.address=100.64.0.1:80"]}, True),
        ({"ports": ["80:80", "443:443"]}, False),
        ({"ports": ["80:80", "100.64.0.1:80:80"]}, False),
        ({"ports": ["80:80", "100.64.0.1:8080:8080"]}, False),
        ({"ports": ["100.64.0.1:80:80"], "image": "caddy:2"}, False),
    ],
)
def test_route_from_a_traefik_label_gets_a_todo_if_traefik_had_a_private_address(
    proxy: dict[str, object], is_reported: bool
) -> None:
    traefik = {"image": "traefik:3", "volumes": ["/var/run/docker.sock:/var/run/docker.sock"]}
    text = compose(edge=traefik | proxy, web={"expose": [80], "labels": [LABEL]})
    assert [route.host for route in import_service(text).routes] == ["wiki.example.com"]
    todos = read_todos(run_import(text))
    assert ("proxy was bound to the private address 100.64.0.1" in todos) == is_reported
    assert import_service(text).routes[0].allow == NOBODY * is_reported


USES_GUARD = "traefik.http.routers.web.middlewares=guard"
GUARD = "traefik.http.middlewares.guard"


@pytest.mark.parametrize(
    ("labels", "proxy", "is_closed"),
    [
        ([USES_GUARD], {}, True),
        ([USES_GUARD, f"{GUARD}.forwardauth.address=http://sso"], {}, True),
        ([USES_GUARD, f"{GUARD}.digestauth.users=a:b:c"], {}, True),
        ([USES_GUARD, f"{GUARD}.plugin.oidc.clientid=a"], {}, True),
        ([USES_GUARD], {"labels": [f"{GUARD}.basicauth.users=a:b"]}, True),
        ([], {"command": ["--entrypoints.web.http.middlewares=sso@file"]}, True),
        ([LABEL + " && ClientIP(`10.0.0.0/8`)"], {}, True),
        (["traefik.frontend.auth.basic.users=a:b"], {}, True),
        (["caddy=wiki.example.com", "caddy.basicauth.joe=x"], {}, True),
        (["caddy=wiki.example.com", "caddy.1_forward_auth=sso:9091"], {}, True),
        (["caddy=wiki.example.com", "caddy.reverse_proxy={{upstreams 80}}"], {}, False),
        ([USES_GUARD, f"{GUARD}.basicauth.users=a:b", f"{GUARD}.basicauth.realm=a"], {}, False),
        ([USES_GUARD, f"{GUARD}.redirectregex.regex=a"], {}, False),
        ([USES_GUARD], {"labels": [f"{GUARD}.redirectscheme.scheme=https"]}, False),
        ([f"{GUARD}.forwardauth.address=http://sso"], {}, False),
    ],
)
def test_route_admits_nobody_only_if_a_protection_of_its_proxy_is_lost(
    labels: list[str], proxy: dict[str, object], is_closed: bool
) -> None:
    traefik = {"image": "traefik:3", "volumes": ["/var/run/docker.sock:/var/run/docker.sock"]}
    text = compose(edge=traefik | proxy, web={"expose": [80], "labels": [LABEL, *labels]})
    assert [route.allow for route in import_service(text).routes] == [NOBODY * is_closed]
    assert ("this route admits nobody" in read_todos(run_import(text))) == is_closed


def test_route_admits_nobody_if_nginx_proxy_had_password_files() -> None:
    proxy = {"image": "nginxproxy/nginx-proxy", "volumes": ["./htpasswd:/etc/nginx/htpasswd"]}
    text = compose(edge=proxy, web={"expose": [80], "environment": ["VIRTUAL_HOST=a.example.com"]})
    assert [route.allow for route in import_service(text).routes] == [NOBODY]


@pytest.mark.parametrize(
    ("image", "settings"),
    [
        ("nginxproxy/nginx-proxy", {"environment": ["VIRTUAL_HOST=wiki.example.com"]}),
        ("lucaslorentz/caddy-docker-proxy", {"labels": ["caddy=wiki.example.com"]}),
    ],
)
def test_route_gets_a_todo_if_nginx_proxy_or_caddy_was_bound_to_loopback(
    image: str, settings: dict[str, object]
) -> None:
    text = compose(
        edge={"image": image, "ports": ["127.0.0.1:80:80"]}, web={"expose": [80], **settings}
    )
    assert len(import_service(text).routes) == 1
    assert "proxy was bound to loopback" in read_todos(run_import(text))


@pytest.mark.parametrize(
    ("addresses", "is_reported"), [("10.0.0.2", True), ("10.0.0.2, 192.0.2.1", False), ("", False)]
)
def test_kamal_route_gets_a_todo_if_its_proxy_had_only_private_addresses(
    addresses: str, is_reported: bool
) -> None:
    text = KAMAL + f"proxy: {{host: shop.example.com, run: {{bind_ips: [{addresses}]}}}}"
    assert [route.host for route in import_service(text, "shop").routes] == ["shop.example.com"]
    assert ("proxy was bound to" in read_todos(run_import(text))) == is_reported
    assert import_service(text, "shop").routes[0].allow == NOBODY * is_reported


def test_mail_relay_that_trusts_dockers_network_keeps_its_ports_and_gets_the_cluster_range() -> (
    None
):
    text = compose(web={"ports": ["25:25", "587:587"], "environment": ["NETWORKS=172.16.0.0/12"]})
    assert len(import_service(text).listens) == 2
    assert "by default in 10.0.0.0/8. Write that range" in read_todos(run_import(text))


def test_http_only_service_keeps_its_route_and_todo_suggests_the_cluster_range() -> None:
    """The service's allow list names Docker's private network."""
    text = compose(web={"ports": ["8080:8080"], "environment": ["ALLOW=172.16.0.0/12"]})
    assert len(import_service(text).routes) == 1
    todos = read_todos(run_import(text))
    assert ("Write that range" in todos, "stranger" in todos) == (True, False)


@pytest.mark.parametrize("address", ["127.0.0.1", "localhost", "127.1", "${ADDRESS}"])
def test_port_on_loopback_stays_closed_however_the_address_is_written(address: str) -> None:
    text = compose(web={"ports": [f"{address}:1883:1883"]})
    assert import_service(text).listens == ()
    assert "port 1883 was published on loopback only" in run_import(text).text


def test_proxy_list_that_includes_the_cluster_range_gets_no_todo_to_add_it() -> None:
    text = compose(web={"expose": [80], "environment": ["PROXIES=10.0.0.0/8,172.16.0.0/12"]})
    assert "Write that range" not in read_todos(run_import(text))


def test_route_from_a_traefik_label_gets_no_todo_about_a_private_nginx_proxy() -> None:
    text = compose(
        edge={"image": "nginxproxy/nginx-proxy", "ports": ["127.0.0.1:80:80"]},
        web={"expose": [80], "labels": [LABEL]},
    )
    assert "proxy was bound to" not in read_todos(run_import(text))


def test_service_without_a_route_gets_no_todo_about_a_private_proxy() -> None:
    text = compose(
        edge={"image": "traefik", "ports": ["127.0.0.1:80:80"]},
        web={"expose": [80], "labels": [LABEL]},
        db={"labels": ["traefik.http.routers.db.entrypoints=web"]},
    )
    assert read_todos(run_import(text)).count("proxy was bound to") == 1
