"""The site builds without a broken link, has a search, and loads nothing from other hosts."""

from __future__ import annotations

import json
import re
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.docs.pages import ROOT
from tests.ui.browser import launch_browser

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(not (ROOT / "build/docs-venv").exists(), reason="run `make docs` once"),
    pytest.mark.slow,
]

_OTHER_HOST = r"""["']?(?:https?:)?//"""
_LOADED_FROM_OTHER_HOST_RE = re.compile(
    rf"<(?!a\b)\w+ [^>]*\b(?:src|href)={_OTHER_HOST}[^>]*|(?:url\(|@import ){_OTHER_HOST}"
    '|class="mermaid"|data-md-component="source"'  # the theme's script fetches for these
)
FIRST_RESULTS = {
    "accessory": "other-tools.html#accessories-and-roles",
    "add a secret": "secrets.html#store-a-secret",
    "bad gateway": "troubleshooting/http-errors.html#requests-get-502-503-or-504",
    "basic auth": "route-access.html#protect-a-site-with-a-password",
    "build arguments": "builds.html#pass-build-arguments-and-secrets",
    "clean old images": "images.html#free-disk-space",
    "cloudflare proxy ssl": "dns.html#run-behind-cloudflares-proxy",
    "cloudflare tunnel": "dns.html#use-a-cloudflare-tunnel",
    "communicate between apps": "networking.html#connect-one-service-to-another",
    "container timezone": "env-and-files.html#set-a-containers-time-zone",
    "cron job not running": "tasks.html#find-out-why-a-scheduled-task",
    "cron jobs": "tasks.html#schedule-a-cron-job",
    "custom error pages": "ingress.html#show-a-custom-error-page",
    "disable healthcheck": "health-checks.html#check-only-that-the-process-runs",
    "docker already installed": "install.html#install-beside-docker",
    "existing nginx server": "dns.html#run-beside-another-web-server",
    "expose tcp port": "raw-ports.html#publish-a-tcp-port",
    "external load balancer": "dns.html#run-behind-a-load-balancer-or-proxy",
    "health checks": "health-checks.html#add-an-http-health-check",
    "how do I add a server": "machines.html#add-another-server",
    "install apt packages": "builds.html#add-apt-packages-to-an-image",
    "letsencrypt fails": "https.html#if-lets-encrypt-fails",
    "limit memory cpu": "placement.html#set-cpu-and-memory-limits",
    "log drain": "monitoring.html#export-logs",
    "log rotation": "operations.html#how-long-logs-are-kept",
    "migrate to another server": "guides/move-servers.html",
    "mount docker socket": "other-tools.html#the-docker-socket",
    "multiple apps one server": "placement.html#run-several-apps-on-one-server",
    "per app permissions": "security.html#limit-a-token-to-some-services",
    "persistent storage": "volumes.html#create-a-volume",
    "post deploy hook": "tasks.html#run-a-command-after-a-deploy",
    "postgres ssl": "databases.html#encrypt-connections-to-postgresql",
    "raw ports": "raw-ports.html#publish-a-tcp-port",
    "reset admin password": "security.html#replace-a-lost-admin-token",
    "restoring database backups": "backups.html#restore-a-backup",
    "review apps": "previews.html#deploy-a-preview-for-each-branch",
    "rollback previous version": "rollbacks.html#roll-back-a-service",
    "secret not found": "secrets.html#if-a-secret-is-not-found",
    "ssh authentication failed": "other-tools.html#ssh-access",
    "ssh bastion host": "operations.html#reach-a-cluster-through-an-ssh-bastion",
    "upload size limit": "ingress.html#set-timeouts-upload-sizes-and-rate-limits",
    "wildcard cert": "https.html#get-a-wildcard-certificate",
    "wildcard certificate letsencrypt": "https.html#get-a-wildcard-certificate",
    "wildcard domain": "ingress.html#route-all-subdomains",
}
"""Queries, each with a part of the address of the section that answers it."""
_SEARCH_SCRIPT = """(async queries => {
  const config = JSON.parse(document.getElementById("__config").textContent);
  const worker = new Worker(config.search);
  const send = (type, data) => new Promise(resolve => {
    worker.onmessage = event => resolve(event.data.data);
    worker.postMessage({type, data});
  });
  const [SETUP, QUERY] = [0, 2];
  await send(SETUP, {...await (await fetch("search/search_index.json")).json(), options: {}});
  const first = {};
  for (const query of queries) first[query] = (await send(QUERY, query)).items[0]?.[0].location;
  window.firstResults = first;
})"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    subprocess.run(["bash", ROOT / "scripts/docs.sh", directory], check=True)
    return directory


@pytest.fixture
def site_url(site: Path) -> Iterator[str]:
    handler = partial(SimpleHTTPRequestHandler, directory=site)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def test_no_file_of_the_site_loads_from_another_host(site: Path) -> None:
    files = [path for path in site.rglob("*") if path.suffix in (".html", ".css", ".svg")]
    assert len(files) > 40
    found = {path: _LOADED_FROM_OTHER_HOST_RE.findall(path.read_text()) for path in files}
    assert {path: matches for path, matches in found.items() if matches} == {}


def test_search_omits_the_upgrade_notes(site: Path) -> None:
    sections = json.loads((site / "search/search_index.json").read_text())["docs"]
    pages = {section["location"].partition("#")[0] for section in sections}
    assert "reference/backups.html" in pages
    assert [page for page in pages if "upgrading" in page or "UPGRADE" in page] == []


def test_site_build_fails_if_search_keywords_refer_to_a_missing_section(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/index.md").write_text("# A manual without any section")
    hooks = ROOT / "scripts/site_hooks.py"
    settings = f"site_name: x\ntheme: {{name: material, font: false}}\nhooks: ['{hooks}']"
    (tmp_path / "mkdocs.yml").write_text(settings)
    build = [ROOT / "build/docs-venv/bin/python", "-m", "mkdocs", "build"]
    result = subprocess.run(build, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode
    assert re.search(
        r"site_keywords.yml names the section \S+, which does not exist", result.stderr
    )


@pytest.mark.browser
def test_search_finds_pages_with_requests_only_to_the_site(site_url: str) -> None:
    with launch_browser("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1") as page:
        page.set_viewport(1280, 800)
        page.navigate(f"{site_url}index.html?q=quorum")
        page.wait_until("document.querySelector('.md-search-result__link[href*=machines]')")
        requested = page.evaluate("performance.getEntriesByType('resource').map(e => e.name)")
    assert requested
    assert [url for url in requested if not url.startswith(site_url)] == []


@pytest.mark.browser
def test_search_ranks_the_section_with_the_answer_first(site_url: str) -> None:
    with launch_browser() as page:
        page.navigate(f"{site_url}index.html")
        page.wait_until("document.getElementById('__config')")
        page.evaluate(f"void {_SEARCH_SCRIPT}({json.dumps(list(FIRST_RESULTS))})")
        page.wait_until("window.firstResults")
        found = page.evaluate("window.firstResults")
    wrong = [
        query for query, section in FIRST_RESULTS.items() if section not in found.get(query, "")
    ]
    assert {query: found.get(query) for query in wrong} == {}


@pytest.mark.browser
def test_tables_of_attributes_fit_a_laptop_and_a_phone(site_url: str) -> None:
    with launch_browser() as page:
        page.navigate(f"{site_url}reference/language.html")
        page.wait_until("document.querySelector('.md-typeset__scrollwrap [data-attributes]')")
        for width, tables in ((1280, "table"), (390, "[data-attributes]")):
            page.set_viewport(width, 800)
            clipped = page.evaluate(
                f"[...document.querySelectorAll('.md-typeset__scrollwrap:has({tables})')]"
                ".filter(e => e.scrollWidth > e.clientWidth).map(e => e.innerText.slice(0, 80))"
            )
            assert clipped == [], width


def test_broken_link_and_anchor_fail_the_build(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/index.md").write_text("# Home\n\n[page](gone.md), [heading](#lost)\n")
    (tmp_path / "mkdocs.yml").write_text(
        f"INHERIT: {ROOT / 'mkdocs.yml'}\nhooks: []\nnav: [index.md]\n"
    )
    build = subprocess.run(
        [ROOT / "build/docs-venv/bin/python", "-m", "mkdocs", "build"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    warnings = [line for line in build.stderr.splitlines() if line.startswith("WARNING")]
    assert build.returncode == 1
    assert len(warnings) == 2, build.stderr
    assert "gone.md" in warnings[0]
    assert "#lost" in warnings[1]
