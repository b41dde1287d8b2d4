"""Outbound HTTP settings: proxies, trusted CAs and Retry-After."""

import contextlib
import ssl
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.net.external_http import (
    InvalidProxyError,
    is_loopback,
    parse_retry_after_s,
    proxy_url_for,
    system_ssl_context,
)

PROXY = "http://proxy.example:3128"


@pytest.mark.parametrize(
    ("environment", "url", "proxy"),
    [
        ({}, "https://r.example/v2/", ""),
        ({"https_proxy": PROXY}, "https://r.example/v2/", PROXY),
        ({"HTTPS_PROXY": PROXY}, "https://r.example/v2/", PROXY),
        ({"HTTPS_PROXY": "http://other:1", "https_proxy": PROXY}, "https://r.example/", PROXY),
        ({"HTTPS_PROXY": PROXY, "https_proxy": ""}, "https://r.example/", PROXY),
        ({"http_proxy": PROXY}, "https://r.example/", ""),
        ({"http_proxy": PROXY}, "http://r.example/", PROXY),
        ({"ALL_PROXY": PROXY}, "https://r.example/", PROXY),
        ({"https_proxy": "proxy.example:3128"}, "https://r.example/", PROXY),
        ({"https_proxy": "http://u:p@proxy:1"}, "https://r.example/", "http://u:p@proxy:1"),
        *(
            ({"https_proxy": PROXY}, f"https://{host}/", "")
            for host in ("localhost:5000", "127.9.9.9", "[::1]:5000")
        ),
    ],
)
def test_proxy_variables_work_in_either_case_and_skip_loopback(
    environment: dict[str, str], url: str, proxy: str
) -> None:
    assert proxy_url_for(url, environment) == proxy


@pytest.mark.parametrize(
    ("exceptions", "host", "direct"),
    [
        ("*", "r.example", True),
        ("r.example", "r.example", True),
        ("R.Example.", "r.example", True),
        ("example", "r.example", True),
        (".example", "r.example", True),
        (".r.example", "r.example", True),
        ("*.example", "r.example", True),
        ("xample", "r.example", False),
        ("a.r.example", "r.example", False),
        ("other, r.example", "r.example", True),
        ("other r.example", "r.example", True),
        ("r.example:5000", "r.example:5000", True),
        ("r.example:5000", "r.example", False),
        ("10.0.0.0/8", "10.1.2.3", True),
        ("10.1.2.3", "10.1.2.3:5000", True),
        ("10.1.2.3:5000", "10.1.2.3:5000", True),
        ("10.0.0.0/8", "11.1.2.3", False),
        ("10.0.0.0/8", "10.example", False),
        ("fd00::/8", "[fd00::1]:5000", True),
        ("[fd00::1]", "[fd00::1]", True),
        ("0.0", "10.0.0.0", False),
        ("", "r.example", False),
        (" , ", "r.example", False),
    ],
)
def test_no_proxy_is_interpreted_like_curl(exceptions: str, host: str, direct: bool) -> None:
    for name in ("no_proxy", "NO_PROXY"):
        proxy = proxy_url_for(f"https://{host}/v2/", {"HTTPS_PROXY": PROXY, name: exceptions})
        assert (proxy == "") is direct


@pytest.mark.parametrize(
    "proxy", ["socks5://u:secret@proxy:1080", "http://u:secret@:1", "http://p:x"]
)
def test_invalid_proxy_error_omits_password(proxy: str) -> None:
    with pytest.raises(InvalidProxyError) as caught:
        proxy_url_for("https://r.example/", {"https_proxy": proxy})
    assert "secret" not in str(caught.value)
    assert caught.value.hint


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("localhost", True),
        ("LOCALHOST", True),
        ("127.1.2.3", True),
        ("::1", True),
        ("[::1]", True),
        ("localhost.example", False),
        ("0.0.0.0", False),
        ("10.0.0.1", False),
        ("", False),
    ],
)
def test_loopback_is_detected_without_dns_lookup(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected


@pytest.mark.parametrize(
    ("status", "headers", "wait_s"),
    [
        (429, {"Retry-After": "7"}, 7),
        (503, {"Retry-After": " 7 "}, 7),
        (403, {"Retry-After": "60"}, 60),
        (403, {}, 0),
        (200, {"Retry-After": "7"}, 0),
        (429, {}, 0),
        (429, {"Retry-After": "soon"}, 0),
        (429, {"Retry-After": "-1"}, 0),
        (429, {"Retry-After": "9" * 400}, 86_400),
        (
            429,
            {
                "Retry-After": "Wed, 21 Oct 2015 07:28:30 GMT",
                "Date": "Wed, 21 Oct 2015 07:28:00 GMT",
            },
            30,
        ),
        (429, {"Retry-After": "Wed, 21 Oct 2015 07:28:00 GMT"}, 0),
    ],
)
def test_retry_after_is_parsed_as_seconds_or_date(
    status: int, headers: dict[str, str], wait_s: float
) -> None:
    assert parse_retry_after_s(status, headers) == wait_s


def test_new_root_certificate_is_trusted_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = ssl.get_default_verify_paths()
    bundle = Path(paths.cafile or "/etc/ssl/certs/ca-certificates.crt").read_text()
    first, second = (f"-----BEGIN{part}" for part in bundle.split("-----BEGIN")[1:3])
    roots_file = tmp_path / "roots.pem"
    roots_file.write_text(first)
    monkeypatch.setenv("SSL_CERT_FILE", str(roots_file))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path / "none"))
    assert len(system_ssl_context().get_ca_certs()) == 1
    assert system_ssl_context() is system_ssl_context()
    roots_file.write_text(first + second)
    assert len(system_ssl_context().get_ca_certs()) == 2


@pytest.mark.slow
@given(st.sampled_from([413, 429, 503]), st.text(max_size=40), st.text(max_size=40))
def test_retry_after_is_bounded_for_any_header(status: int, retry_after: str, date: str) -> None:
    assert 0 <= parse_retry_after_s(status, {"Retry-After": retry_after, "Date": date}) <= 86_400


@given(st.text(max_size=40), st.text(max_size=40))
def test_arbitrary_proxy_settings_raise_only_the_proxy_error(proxy: str, exceptions: str) -> None:
    with contextlib.suppress(InvalidProxyError):
        proxy_url_for("https://r.example/", {"https_proxy": proxy, "no_proxy": exceptions})
