"""A reader goes from the README through the tutorial to everyday tasks, on a one-node cluster."""

from __future__ import annotations

import os
import re
import shlex
from pathlib import Path

import pytest

from examples.demo.images import postgres_image, python_image
from reconciler.cli.commands.dev import deploy_example_service, run_dev_cluster
from reconciler.cli.contexts import ClusterContext
from tests.docs.pages import read_page
from tests.docs.sections import read_blocks
from tests.end_to_end.busy_shop import adapt_recipe
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.end_to_end.guides import MARKER, follow_guides
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.support.conda_programs import require_program

pytestmark = [pytest.mark.containers, pytest.mark.timeout(900), pytest.mark.slow]

TRIAL = "docs/start/install.md#try-it-on-your-own-machine"
TUTORIAL = [
    "docs/start/first-app.md",
    "docs/start/git.md",
    "docs/guides/databases-and-backups.md",
    "docs/guides/staging-and-production.md",
]
ENCRYPTED_SECRETS = "docs/reference/secrets.md#encrypt-a-file-for-each-environment"
README_APP = """
mkdir shop && cd shop
printf %s {manifest} > app.mill
printf '%s\\n' 'FROM python:3.15-slim' 'CMD ["-m", "http.server", "3000"]' > Dockerfile
mill deploy
curl -fsS -H 'Host: shop.example.com' -o /dev/null http://localhost:4404/
cd
"""
"""Deploys the README's manifest, which must leave the tutorial's names free."""
COPY = f"""
echo '{MARKER}the copy into staging'
mill volume restore db-data-staging --from db-data --yes
mill exec db-staging -- sh -c \\
  'PGPASSWORD=$POSTGRES_PASSWORD psql -h 127.0.0.1 -U app -Atc "table notes"' | grep keep
echo '{MARKER}the encrypted secrets'
mv secrets.mill whole && grep -v '^secret' whole > secrets.mill
git add secrets.mill && git commit -m "Declare the variable" && git push mill main
mill git set staging --var env=staging
mv whole secrets.mill && git add secrets.* && git commit -m "Add the password" && git push mill main
mill git wait staging --commit HEAD --watch
mill git release prod --commit HEAD
test "$(mill secret get smtp_password-staging)" = test-password
test "$(mill secret get smtp_password)" = live-password
"""
"""Follows the last guide. Staging must get production's rows from a
backup, and still accept its own password. Each source must read its own encrypted file."""
EVERYDAY_TASKS = (
    "docs/reference/operations.md#open-a-rails-django-or-database-console",
    "docs/reference/tasks.md#run-a-long-data-fix",
    "docs/reference/databases.md#export-a-dump",
    "docs/reference/ingress.md#show-a-maintenance-page",
    "docs/reference/operations.md#find-an-old-error",
)
SHARED_PACKAGE = f"""
echo '{MARKER}commits to the documentation and to the shared package'
containers=$(mill ps -q)
touch README.md && git add . && git commit -m "Add the fix and a README" && git push mill main
test "$containers" = "$(mill ps -q)"
echo blue > packages/theme/style.css && git commit -am "Change the theme" && git push mill main
for app in web api; do mill exec $app -- cat /shop/packages/theme/style.css | grep blue; done
"""
"""Follows the guide for a monorepo, and checks the claims for which it shows no command."""
PROJECT = """
mill volume store /mnt/backups
mkdir law && cd law && git init -b main
cat > app.mill <<'END'
project = "law"
DATABASE
service "web" {
  image   = "busybox:1.37"
  command = ["httpd", "-f", "-p", "80"]
  port    = 80
  stop_timeout = "1s"
  route "law.test" { }
  volume "uploads" {
    path = "/app/uploads"
    size = "1G"
    backup { to = "/mnt/law-backups"; verify = false }
  }
}
service "worker" {
  image   = "busybox:1.37"
  command = ["httpd", "-f", "-p", "80"]
  stop_timeout = "1s"
}
task "report" { image = "busybox:1.37"; command = ["cat"]; schedule = "0 3 * * *" }
END
git add . && git commit -m "Add the site" && cd
mill git add law "file://$HOME/law" --services '*-law'
mill git wait law --commit "$(git -C law rev-parse HEAD)"
mill token create --name law-ci --project law
mill exec db-law -- psql -U app -c "create table cases ()"
mill exec web-law -- sh -c 'cd /app; echo a > uploads/a; mkdir invoices; echo b > invoices/b.pdf'
mill volume backup db-data-law
mill volume backup uploads-law
find_rescue() {
  until mill --json volume list --project law |
    python -c 'import json, sys; print(json.load(sys.stdin)["left"][0]["id"])' 2> /dev/null
  do sleep 0.2; done
}
""".replace("DATABASE", adapt_recipe("add-postgresql", "postgres:15"))
"""Creates the project that the guide `remove-a-project.md` then removes."""
NO_PROJECT = f"""
echo '{MARKER}what is left of the project'
grep 'CREATE TABLE public.cases' law.sql
test "$(cat law-uploads/a)" = a
test -z "$(find /mnt/backups /mnt/law-backups -path '*/volumes/*')"
test -z "$(mill tasks | grep law)"
for kind in secret token; do test -z "$(mill $kind list | grep law)"; done
until test -z "$(mill volume list | grep law)"; do sleep 0.2; done
mill volume show db-data-law | grep backup
mill images prune --build-cache
"""
TEAMMATE = """
mill volume store /mnt/backups
cat > app.mill <<'END'
service "web" {
  image   = "busybox:1.37"
  command = ["httpd", "-f", "-p", "80"]
  port    = 80
  volume "uploads" { path = "/uploads"; size = "1G"; backup { to = "/mnt/own"; verify = false } }
}
END
mill deploy app.mill
mill volume backup uploads
alice=$(mill --json token create --name alice --role admin |
  python -c 'import json, sys; print(json.load(sys.stdin)["token"])')
old_ci=$(MILL_TOKEN=$alice mill --quiet token create --name ci)
MILL_TOKEN=$alice mill backup laptop.backup
move_own_backups() {
  if mill volume backup uploads; then exit 1; fi
  sed -i 's|/own"|/own-2"|' app.mill
  mill deploy app.mill
}
"""
"""Sets up the guide `lost-access.md`. `move_own_backups` does its manual edit of `backup.to`."""
NO_TEAMMATE = f"""
echo '{MARKER}the old token and the old keys'
if MILL_TOKEN=$alice mill ps || MILL_TOKEN=$old_ci mill ps; then exit 1; fi
test "$(mill token list | grep -c ' ci$')" = 1
test "$(cat old-backup.key)" != "$(cat ~/.config/mill/backup.key)"
test "$(mill volume store --show-password)" = "$(cat new-password.txt)"
restic -r /mnt/own/volumes/uploads --password-file old-password.txt --no-cache snapshots
mill volume verify uploads
"""


def list_substitutions(cluster: EndToEndCluster, directory: Path) -> dict[str, str]:
    """Return everything in which the test differs from the pages."""
    return {
        "python:3.15-slim": f"{cluster.registry}/python:3",
        "postgres:17": f"{cluster.registry}/postgres:15",
        "RUN pip install psycopg2-binary\n": "",  # the stand-in for Python's image has it
        "localhost:4404": f"localhost:{cluster.http_port()}",
        "/var/backups/mill": str(directory / "backups"),
        "  build { }\n  port  = 8000\n": '  build { }\n  port  = 8000\n  watch = "1s"\n',
    }


def push_busybox(registry: str) -> dict[str, str]:
    """Push a stand-in for the image `busybox`, and return its substitution."""
    busybox = find_busybox().read_bytes()
    programs = ("httpd", "cat", "mkdir", "sh")
    layer = build_layer([LayerFile(f"bin/{name}", busybox, mode=0o755) for name in programs])
    push_image(f"http://{registry}", "httpd", "1", build_image([layer], {"Env": ["PATH=/bin"]}))
    return {"busybox:1.37": f"{registry}/httpd:1"}


def make_stores(directory: Path, *names: str) -> dict[str, str]:
    """Create a directory for each backup location below `/mnt`, and return the substitution."""
    for name in names:
        (directory / "mnt" / name).mkdir(parents=True)
    return {"/mnt/": f"{directory}/mnt/"}


def list_tutorial_pages() -> list[str]:
    """Return the pages to which the README's link to the trial, and then each `Next:`, leads."""
    assert f"]({TRIAL})" in read_page("README.md")
    pages = [TRIAL.partition("#")[0]]
    while link := re.search(r"(?m)^Next: \[.*?\]\((.*?)\)", read_page(pages[-1])):
        pages.append(os.path.normpath(Path(pages[-1]).parent / link[1]))
    return pages[1:]


async def test_reader_follows_the_readme_into_the_tutorial(
    registry: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    installation, first_look = (block.text for block in read_blocks(TRIAL))
    arguments = installation.partition("mill dev")[2].split()
    options = run_dev_cluster.make_context("dev", arguments).params
    (manifest,) = (block.text for block in read_blocks("README.md") if block.title)
    beginning = first_look + README_APP.format(manifest=shlex.quote(manifest))
    assert list_tutorial_pages() == TUTORIAL
    pages = [*TUTORIAL, ENCRYPTED_SECRETS]
    monkeypatch.chdir(tmp_path)  # the example writes its manifest
    tools = [require_program("sops"), require_program("age-keygen")]
    push_image(f"http://{registry}", "python", "3", python_image())
    push_image(f"http://{registry}", "postgres", "15", postgres_image())
    async with run_cluster(tmp_path / "dev", registry, nodes=options["nodes"]) as cluster:
        if options["example"]:
            context = ClusterContext((cluster.dev.api_url("node-1"),), cluster.bootstrap.token)
            await deploy_example_service(context, "", print)
        substitutions = list_substitutions(cluster, tmp_path)
        output = await follow_guides(
            cluster, tmp_path, pages, substitutions, COPY, tools, beginning
        )
        assert "hello from v1, example-" in output
        await do_everyday_tasks(cluster, tmp_path)


async def do_everyday_tasks(cluster: EndToEndCluster, tmp_path: Path) -> None:
    """Follow the sections that `everyday-tasks.md` lists, on the app of the first guides."""
    curl = f"curl -sS http://hello.localhost:{cluster.http_port()}/"
    substitutions = {
        "mill maintenance off web": f"{curl} > closed; mill maintenance off hello; {curl} > open",
        " web ": " hello ",
        "rails console": "python3",
        "fix_rows.py": "-c \"print('fixed', 'all rows')\"",
        "Traceback": "'Unsupported method'",
    }
    old_error = f"{curl} -o /dev/null -X DELETE; mill restart hello\n"
    checks = "grep keep app.sql; grep 'We are back at noon' closed; grep Greetings open"
    output = await follow_guides(
        cluster, tmp_path, EVERYDAY_TASKS, substitutions, checks, beginning=old_error
    )
    assert "fixed all rows" in output
    assert "code 501" in output.rpartition(MARKER)[2]


async def test_monorepo_guide_works_as_written(registry: str, tmp_path: Path) -> None:
    substitutions = push_busybox(registry)
    async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
        await follow_guides(
            cluster, tmp_path, ["docs/guides/monorepo.md"], substitutions, SHARED_PACKAGE
        )


async def test_guide_removes_a_project_as_written(registry: str, tmp_path: Path) -> None:
    push_image(f"http://{registry}", "postgres", "15", postgres_image())
    substitutions = {
        **push_busybox(registry),
        **make_stores(tmp_path, "backups", "law-backups"),
        "postgres:15": f"{registry}/postgres:15",
        "RESCUE_ID": '"$(find_rescue)"',
    }
    pages = ["docs/guides/remove-a-project.md"]
    async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
        output = await follow_guides(
            cluster, tmp_path, pages, substitutions, NO_PROJECT, beginning=PROJECT
        )
    assert "of law-ci for project law is still valid" in output


async def test_guide_ends_a_teammates_access_as_written(registry: str, tmp_path: Path) -> None:
    last_step = "mill volume backup uploads\n(exit $?)"
    substitutions = {
        **push_busybox(registry),
        **make_stores(tmp_path, "backups", "new-backups", "own", "own-2"),
        "mill token revoke": "echo y | mill token revoke",
        last_step: f"move_own_backups\n{last_step}",
    }
    pages = ["docs/guides/lost-access.md"]
    async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
        output = await follow_guides(
            cluster, tmp_path, pages, substitutions, NO_TEAMMATE, beginning=TEAMMATE
        )
    assert "volume uploads has its own `to`, /mnt/own," in output
