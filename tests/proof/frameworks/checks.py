"""The checklist for production, judged by a browser, an HTTPS client and `mill` commands."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import httpx

from tests.proof.frameworks.starters import LOCAL_SECRET, Starter, run_shell
from tests.ui.browser import BrowserTab

HOST = "shop.example.test"
CLIENT_ADDRESS = "127.0.0.77"
_ASSETS = "performance.getEntriesByType('resource').filter(e => /[.](css|js)([?]|$)/.test(e.name))"


@dataclass
class Project:
    directory: Path
    env: Mapping[str, str]

    def run_mill(self, *arguments: str) -> str:
        result = subprocess.run(
            [Path(sys.executable).with_name("mill"), *arguments],
            cwd=self.directory,
            env={**os.environ, **self.env},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert result.returncode == 0, f"mill {arguments[0]} failed:\n{result.stdout}"
        return result.stdout


@dataclass
class Site:
    """A deployed starter and its visitors."""

    starter: Starter
    project: Project
    port: int
    tab: BrowserTab

    @property
    def origin(self) -> str:
        return f"https://{HOST}:{self.port}"

    def send(
        self,
        path: str,
        headers: Mapping[str, str] = {},
        body: bytes | Iterator[bytes] | None = None,
    ) -> httpx.Response:
        transport = httpx.HTTPTransport(verify=False, local_address=CLIENT_ADDRESS)
        with httpx.Client(transport=transport, timeout=60) as client:
            return client.request(
                "GET" if body is None else "POST",
                f"https://127.0.0.1:{self.port}{path.removeprefix(self.origin)}",
                headers={"Host": f"{HOST}:{self.port}", **headers},
                content=body,
                extensions={"sni_hostname": HOST},
            )

    def read_state(self) -> dict:
        return self.send("/state").raise_for_status().json()

    def visit(self, path: str) -> list[dict]:
        """Open a page as a link does, without a reload, and return its scripts and styles."""
        self.tab.navigate("about:blank")
        self.tab.navigate(self.origin + path)
        return self.tab.evaluate(f"{_ASSETS}.map(entry => entry.toJSON())")

    def expect_release(self, number: int) -> list[dict]:
        assets = self.visit(self.starter.pages[0])
        self.tab.wait_until(f"document.body.innerText.includes('release {number}')")
        assert self.tab.evaluate("getComputedStyle(document.body).zIndex") == str(number)
        return assets


def _poll(condition: Callable[[], object], failure: str) -> None:
    """Repeat a request until its result is true."""
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, failure


def _may_be_reused(response: httpx.Response) -> bool:
    """Return True if a browser may use a response again without a request (RFC 9111)."""
    control = response.headers.get("Cache-Control", "")
    if re.search(r"no-cache|no-store|max-age=0\b", control):
        return False
    return "max-age" in control or "Last-Modified" in response.headers


def check_production_mode(site: Site) -> None:
    response = site.send("/fail", {"Accept": "text/html"})
    assert response.status_code == 500, response
    assert not re.search(r"private-source|/app/|postgres", response.text), response.text
    _poll(lambda: "planned-failure" in site.project.run_mill("logs", "shop"), "it is not logged")


def check_concurrency(site: Site) -> None:
    def upload_between_visits() -> Iterator[bytes]:
        for _ in range(10):
            yield b"x" * 10_000
            site.read_state()

    headers = {"Content-Type": "application/octet-stream"}
    upload = site.send("/slow", headers | {"Content-Length": "100000"}, upload_between_visits())
    assert upload.text == "100000", upload.text
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(site.send, "/slow", headers, b"")
        _poll(lambda: site.read_state()["busy"], "no visitor was served during a slow request")
        slow.result().raise_for_status()


def check_ingress(site: Site) -> None:
    forged = dict.fromkeys(("X-Forwarded-For", "X-Real-IP"), "192.0.2.1")
    for headers in ({}, forged | {"Forwarded": "for=192.0.2.1"}):
        client = site.send("/state", headers).raise_for_status().json()["client"]
        assert client == CLIENT_ADDRESS, f"the app sees {client} with {headers}"
    site.visit("/form")
    site.tab.evaluate("document.querySelector('button').click()")
    site.tab.wait_until(f"location.href === '{site.origin}/state'")
    site.tab.wait_until('/"cookie": ?"yes"/.test(document.body?.innerText)')


def check_data_and_jobs(site: Site) -> None:
    """Check the row and the job of the form that `check_ingress` has sent."""
    assert site.read_state()["rows"] == 1
    if site.starter.has_queue:
        _poll(lambda: site.read_state()["jobs"] == 1, "the job did not run")


def check_files_and_pages(site: Site) -> None:
    for path in site.starter.pages:
        assert site.send(path).status_code == 200, path
        for asset in site.visit(path):
            assert asset["responseStatus"] == 200, asset
    directory = site.expect_release(1001)[0]["name"].rpartition("/")[0]
    for path in ("/missing.js", f"{directory}/old-0a1b2c3d.js", f"{directory}/old-0a1b2c3d.css"):
        response = site.send(path)
        assert response.status_code == 404, (path, response)
        assert not _may_be_reused(response), (path, response.headers)


def check_settings(site: Site) -> None:
    manifest = (site.project.directory / "app.mill").read_text()
    assert re.search(r"TODO.*\.env\.production", manifest)
    root = "/usr/share/nginx/html" if site.starter.is_site else "/app"
    search = f"grep -rlF --exclude-dir=node_modules {LOCAL_SECRET} {root}; echo status $?"
    output = site.project.run_mill("exec", "shop", "--", "sh", "-c", search)
    assert "status 1" in output, output


def check_next_release(site: Site) -> None:
    """Check the headers too, because a browser keeps new files only for a tenth of their age."""
    assert not _may_be_reused(site.send(site.starter.pages[0]))
    for asset in site.expect_release(1001):
        response = site.send(asset["name"])
        assert _may_be_reused(response) == site.starter.has_hashed_assets, response.headers
    if site.starter.has_hashed_assets:
        assert not any(asset["transferSize"] for asset in site.expect_release(1001))
    edit = r"git grep -lE '(release|z-index:) 1001' | xargs sed -i 's/ 1001/ 1002/'"
    run_shell(edit, site.project.directory)
    site.project.run_mill("deploy")
    site.expect_release(1002)
    assert site.starter.is_site or site.read_state()["rows"] == 1


SERVER_CHECKS = (check_production_mode, check_concurrency, check_ingress, check_data_and_jobs)
COMMON_CHECKS = (check_files_and_pages, check_settings, check_next_release)
