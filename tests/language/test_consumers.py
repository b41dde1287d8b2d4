"""Whatever validation accepts, its consumer accepts. Envoy's part is in `tests/edge`."""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
import threading
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path

import dns.message
import httpx
import pytest
import urllib3

from reconciler.edge.dns.zone_resolver import ZoneResolver
from reconciler.executor.agent.health_probes import _encode_request
from reconciler.fsm.state import State
from reconciler.git.repository_url import InvalidGitLocationError, parse_location
from reconciler.git.sources.deploy_windows import is_window_open
from reconciler.language import cron
from reconciler.language.backups import parse_backup_location
from reconciler.language.build_block import is_image_reference
from reconciler.language.value_parsers import InvalidValueError
from reconciler.net.netns import NodeNetworkLayout
from reconciler.net.service_nat import ServiceNat, build_service_nat_rules
from reconciler.oci.image import ImageRef
from reconciler.plan.tasks import load_time_zone, next_due_time_ms
from tests.edge.dns.lookups import build_dns_zone
from tests.edge.states import with_live_service
from tests.language.manifests import read_texts
from tests.support.accepted_values import PRINTABLE, generate_accepted_services, quote, random_text
from tests.support.fuzz import EXAMPLE_MULTIPLIER

START = datetime(2027, 2, 27, 22, 50, tzinfo=UTC)
URL_PARTS = [*"ab1.-_/?&=:@~+", "%2F", "%zz", "%zz", "%", "..", "xn--", "[", "#", "é"]


def to_ms(at: datetime) -> int:
    return round(at.timestamp() * 1000)


def random_cron_field(rng: random.Random, low: int, high: int, names: tuple[str, ...]) -> str:
    def end() -> str:
        return rng.choice([str(low), str(high), str(rng.randint(low, high)), *names[::3]])

    def term() -> str:
        span = rng.choice(["*", end(), f"{end()}-{end()}"])
        return span + rng.choice(["", f"/{rng.randint(1, high)}", f"/{high}"])

    return rng.choice(["*", term(), f"{term()},{term()}"])


def generate_schedules(amount: int) -> list[str]:
    rng, schedules = random.Random(63), ["0 22/4 * * *", "45/15 * * * *", "0 0 */31 2 */7"]
    while len(schedules) < amount * EXAMPLE_MULTIPLIER:
        fields = (random_cron_field(rng, *field[1:]) for field in cron._CRON_FIELDS)
        with contextlib.suppress(InvalidValueError):
            schedules.append(cron.normalize_schedule(" ".join(fields)))
    return schedules


def find_next_due_by_counting_days(schedule: str) -> int:
    minutes, hours, days, months, weekdays = cron.expand_schedule(schedule)
    combine = all if "*" in (schedule.split()[2][0], schedule.split()[4][0]) else any
    for offset in count():
        day = START + timedelta(days=offset)
        if offset > 366 * 40:  # every date falls on every weekday within this time
            return 0
        if day.month in months and combine((day.day in days, day.isoweekday() % 7 in weekdays)):
            times = (day.replace(hour=hour, minute=minute) for hour in hours for minute in minutes)
            if due := min((at for at in times if at > START), default=None):
                return to_ms(due)
    raise AssertionError


@pytest.mark.slow
def test_accepted_schedule_is_due_at_its_times_and_opens_a_window_then() -> None:
    for schedule in generate_schedules(300):
        due_ms = next_due_time_ms(schedule, "UTC", to_ms(START))
        assert due_ms == find_next_due_by_counting_days(schedule), schedule
        # A step from day 7 wraps around in a schedule, but ends there in a window.
        if due_ms and "*" in schedule.split()[2::2] and "7/" not in schedule.split()[4]:
            assert is_window_open(schedule, "UTC", due_ms), schedule


@pytest.mark.parametrize(
    ("schedule", "due"),
    [
        ("0 22/4 * * *", "2027-02-28T22:00"),
        ("45/15 * * * *", "2027-02-27T23:45"),
        ("0 0 * * 1/2", "2027-03-01T00:00"),  # not on Sunday, the 28th
    ],
)
def test_step_from_a_single_value_runs_to_the_end_of_the_range(schedule: str, due: str) -> None:
    assert next_due_time_ms(schedule, "UTC", to_ms(START)) == to_ms(
        datetime.fromisoformat(due + "Z")
    )


def test_every_accepted_time_zone_can_be_loaded() -> None:
    zones = cron._available_timezones()
    assert len(zones) > 400
    assert "localtime" not in zones  # it differs between nodes
    for zone in sorted(zones):
        assert load_time_zone(zone).key == zone
    for zone in random.Random(63).sample(sorted(zones), 30):
        assert next_due_time_ms("30 2 * * *", zone, to_ms(START)) > to_ms(START)


def test_accepted_health_path_is_sent_unchanged() -> None:
    def make_body(rng: random.Random) -> str:
        path = "/" + random_text(rng, PRINTABLE.replace("#", "").strip(), 1023)
        return f"health {{ path = {quote(path)} }}"

    for spec in generate_accepted_services(make_body, 60):
        request = _encode_request(spec.health.path, "app.example.com", False)
        assert request.startswith(f"GET {spec.health.path} HTTP/1.1\r\n".encode())


@pytest.mark.slow
def test_accepted_service_name_resolves_in_dns() -> None:
    rng, state, names = random.Random(63), State(), []
    while len(names) < 40:
        name = random_text(rng, "az09-", 40)
        result = read_texts(f'service "{name}" {{\nimage = "a"\nport = 65535\n}}')
        if not result.problems and name not in names:
            names.append(name)
            state = with_live_service(state, result.manifest.services[0], f"10.0.0.{len(names)}")
    resolver = ZoneResolver(build_dns_zone(state), 1)
    for number, name in enumerate(names, 1):
        reply = resolver.resolve(dns.message.make_query(f"{name}.mill", "A").to_wire(), tcp=False)
        assert dns.message.from_wire(reply).answer[0][0].to_text() == f"10.0.0.{number}"


@pytest.mark.slow
def test_accepted_log_export_url_is_a_valid_request() -> None:
    rng, accepted = random.Random(63), 0
    for _ in range(400 * EXAMPLE_MULTIPLIER):
        host = rng.choice([random_text(rng, [*"ab19._-", "xn--"], 80), "[::1]", "999.1.1.1"])
        url = f"https://{host}{rng.choice(['', ':65535'])}/{random_text(rng, URL_PARTS, 6)}"
        result = read_texts(f'log_export "all" {{ url = {quote(url)} }}')
        for spec in () if result.problems else result.manifest.log_exports:
            request = httpx.Request("POST", spec.url)
            assert request.url.host.encode("idna"), spec.url  # as the resolver encodes it
            accepted += 1
    assert accepted > 40


def random_host(rng: random.Random) -> str:
    name = random_text(rng, [*"ab19._-", "xn--"], 80)
    return rng.choice([name, name, "[::1]", "[:::]", "999.1.1.1", "localhost"])


def test_accepted_image_reference_names_a_valid_registry_request() -> None:
    rng, accepted = random.Random(63), 0
    for _ in range(2000 * EXAMPLE_MULTIPLIER):
        registry = rng.choice(["", f"{random_host(rng)}/", f"{random_host(rng)}:65535/", "Team/"])
        name = random_text(rng, [*"aaab1", *"._-/", "__"], 250)
        suffix = rng.choice(["", ":_", ":V-1.", f"@sha256:{'0' * 64}", f":1@sha512:{'f' * 128}"])
        if is_image_reference(reference := registry + name + suffix):
            image = ImageRef.parse(reference)
            request = httpx.Request("GET", f"{image.base_url}/v2/{image.repository}/tags/list")
            assert request.url.host.encode("idna"), reference
            accepted += 1
    assert accepted > 100


def test_accepted_git_url_is_a_valid_request() -> None:
    rng, accepted = random.Random(63), 0
    for _ in range(1000 * EXAMPLE_MULTIPLIER):
        origin = rng.choice(["https://", "ssh://git@"]) + random_host(rng)
        url = f"{origin}{rng.choice(['', ':65535'])}/{random_text(rng, URL_PARTS, 6)}"
        try:
            location = parse_location(url)
        except InvalidGitLocationError:
            continue
        assert location.host.encode("idna"), url  # as the resolver encodes it
        if location.kind == "http":  # git is read with urllib3, and the forge with httpx
            assert urllib3.util.parse_url(location.origin + location.path).host, url
            assert httpx.Request("GET", location.origin + location.path).url.host, url
        accepted += 1
    assert accepted > 100


@pytest.mark.containers
def test_accepted_ports_are_accepted_by_nftables() -> None:
    """No text of a manifest reaches nftables: networks and services are numbered."""

    def make_body(rng: random.Random) -> str:
        port = rng.choice([0, 1, 65535, 65536, rng.randint(1, 65535)])
        return f'listen "{rng.choice(["tcp", "udp"])}" {{ port = {port} }}'

    layout = NodeNetworkLayout("check", "node-1", 1)
    vip = layout.addresses.service_address(1)
    listens = [spec.listens[0] for spec in generate_accepted_services(make_body, 30)]
    nat = ServiceNat(
        {vip: (layout.gateway,)},
        frozenset((vip, listen.protocol, listen.port) for listen in listens),
        frozenset((vip, listen.port) for listen in listens if listen.protocol == "tcp"),
    )
    rules = "\n".join(build_service_nat_rules(layout, nat)) + "\n"
    command = ["unshare", "--net", "nft", "-f", "-"]
    result = subprocess.run(command, input=rules, text=True, capture_output=True, check=False)
    assert result.returncode == 0, result.stderr


class RefusingStore(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_error(403)

    do_HEAD = do_GET

    def log_message(self, *_: object) -> None:
        pass


@pytest.mark.slow
def test_accepted_backup_location_is_parsed_by_restic(tmp_path: Path) -> None:
    rng, checked = random.Random(63), 0
    with ThreadingHTTPServer(("127.0.0.1", 0), RefusingStore) as store:
        threading.Thread(target=store.serve_forever, args=(0.01,), daemon=True).start()
        host = f"127.0.0.1:{store.server_port}"
        prefixes = [f"s3:http://{host}/bucket/", f"sftp://me@{host}/", "sftp:me@127.0.0.1:/"]
        try:
            while checked < 16 * EXAMPLE_MULTIPLIER:
                prefix = rng.choice([*prefixes, f"{tmp_path}/"])
                location, error = parse_backup_location(prefix + random_text(rng, URL_PARTS, 12))
                if error:
                    continue
                checked += 1
                options = ["-r", location, "-o", "sftp.command=false", "--no-cache"]
                keys = dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "x")
                result = subprocess.run(
                    ["restic", *options, "cat", "config"],
                    env={"PATH": os.environ["PATH"], "RESTIC_PASSWORD": "x", **keys},
                    capture_output=True,
                    text=True,
                    check=False,
                )
                assert "unable to open" in result.stderr, (location, result.stderr)
        finally:
            store.shutdown()
