"""Tests for choosing HTTP or HTTPS from the host of an API address."""

from __future__ import annotations

import pytest

from reconciler.api.address import address_to_base_url, is_loopback


@pytest.mark.parametrize(
    ("address", "url"),
    [
        ("127.0.0.1:4400", "http://127.0.0.1:4400"),
        ("127.9.9.9:1", "http://127.9.9.9:1"),
        ("localhost:4400", "http://localhost:4400"),
        ("[::1]:4400", "http://[::1]:4400"),
        ("10.0.0.1:4400", "https://10.0.0.1:4400"),
        ("[fd00::1]:4400", "https://[fd00::1]:4400"),
        ("mill.example:4400", "https://mill.example:4400"),
        ("10.0.0.1", "https://10.0.0.1"),
        ("127.evil.example:4400", "https://127.evil.example:4400"),
        ("http://10.0.0.1:4400/", "http://10.0.0.1:4400"),
        ("https://127.0.0.1:4400", "https://127.0.0.1:4400"),
    ],
)
def test_base_url_defaults_to_http_for_loopback_and_https_otherwise(address: str, url: str) -> None:
    assert address_to_base_url(address) == url


def test_is_loopback_accepts_only_loopback_addresses() -> None:
    assert all(map(is_loopback, ("127.0.0.1", "127.255.0.3", "::1", "localhost")))
    assert not any(map(is_loopback, ("0.0.0.0", "128.0.0.1", "::", "example", "")))
