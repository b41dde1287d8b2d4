"""A reader follows the manual from the first app to its everyday tasks, on a one-node cluster.

The test saves each fenced block that has a `title` as that file, and runs each `sh` block, all in
one shell. A `text` block is the expected output of the `sh` block before it.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from examples.demo.images import postgres_image, python_image
from tests.docs.pages import FIRST_SETUP, FencedBlock, find_fenced_blocks, relative_name
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.support.cli_fork_server import write_forked_mill_script
from tests.support.conda_programs import require_program

pytestmark = [pytest.mark.containers, pytest.mark.timeout(900), pytest.mark.slow]

GUIDES = (
    *FIRST_SETUP[FIRST_SETUP.index("docs/start/first-app.md") :],
    "docs/guides/everyday-tasks.md",
)
_MARKER = "--- block "
COPY = f"""
echo '{_MARKER}the copy into staging'
mill exec db-staging -- psql -U postgres app -Atc "table notes" | grep keep
mill exec db-staging -- psql -U postgres app -c "drop table notes"
mill volume restore db-data-staging --from db-data --yes
mill exec db-staging -- sh -c \\
  'PGPASSWORD=$POSTGRES_PASSWORD psql -h 127.0.0.1 -U postgres app -Atc "table notes"' | grep keep
"""
"""Follows the last guide. Staging must have production's rows from the dump, get them again from a
backup, and still accept its own password."""
SHARED_PACKAGE = f"""
echo '{_MARKER}commits to the documentation and to the shared package'
containers=$(mill ps -q)
touch README.md && git add . && git commit -m "Add the fix and a README" && git push mill main
test "$containers" = "$(mill ps -q)"
echo blue > packages/theme/style.css && git commit -am "Change the theme" && git push mill main
for app in web api; do mill exec $app -- cat /shop/packages/theme/style.css | grep blue; done
"""
"""Follows the guide for a monorepo, and checks the claims for which it shows no command."""


def list_substitutions(cluster: EndToEndCluster, directory: Path) -> dict[str, str]:
    """Return everything in which the test differs from the pages."""
    return {
        "python:3.12-slim": f"{cluster.registry}/python:3",
        "postgres:15": f"{cluster.registry}/postgres:15",
        "localhost:4404": f"localhost:{cluster.http_port()}",
        "/var/backups/mill": str(directory / "backups"),
        'watch = "30s"': 'watch = "1s"',
    }


def render_script(blocks: list[FencedBlock], substitutions: dict[str, str]) -> str:
    """Return a shell script that prints a marker before the output of each `sh` block."""
    script = "".join(
        f"mkdir -p {Path(block.title).parent}\n"
        f"printf %s {shlex.quote(block.text)} > {block.title}\n"
        if block.title
        else f"echo '{_MARKER}{block}'\n{block.text}"
        for block in blocks
        if block.title or block.language == "sh"
    )
    for written, used in substitutions.items():
        assert written in script, f"no guide contains {written}"
        script = script.replace(written, used)
    return script


def find_missing_lines(expected: str, output: str) -> list[str]:
    """Return the expected lines that the output lacks, or has in another order.

    Words with a digit, such as times and ids, match each other. `...` stands for omitted lines.
    """

    def normalize(line: str) -> str:
        line = re.sub(r"^\S+ \| ", "", line)  # `mill logs` names containers while a standby runs
        return " ".join(re.sub(r"\S*\d\S*|\b[a-f]{7,8}\b", "#", line).split())

    remaining = map(normalize, output.splitlines())
    lines = [line for line in expected.splitlines() if line.strip() not in ("", "...")]
    return [line for line in lines if normalize(line) not in remaining]


async def follow_guides(
    cluster: EndToEndCluster,
    tmp_path: Path,
    pages: Sequence[str],
    substitutions: dict[str, str],
    ending: str,
    tools: Sequence[Path] = (),
) -> None:
    """Run the pages and then the script `ending`, and compare the output that the pages show."""
    programs = [write_forked_mill_script(tmp_path / "bin"), Path(sys.executable), *tools]
    fences = find_fenced_blocks()
    blocks = [block for page in pages for block in fences if relative_name(block.page) == page]
    home = tmp_path / "home"
    home.mkdir()
    (home / ".gitconfig").write_text("[user]\nname = Reader\nemail = reader@example.com\n")

    shell = await asyncio.create_subprocess_exec(
        *("bash", "-e", "-o", "pipefail", "-c", render_script(blocks, substitutions) + ending),
        cwd=home,
        env={
            "PATH": os.pathsep.join([*(str(p.parent) for p in programs), os.defpath]),
            "HOME": str(home),
            "LANG": "C.UTF-8",
            "MILL_ADDRESS": cluster.dev.api_url("node-1"),
            "MILL_TOKEN": cluster.bootstrap.token,
        },
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    transcript = (await shell.communicate())[0].decode()
    print(transcript)
    assert shell.returncode == 0, transcript.rpartition(_MARKER)[2]

    for written, used in substitutions.items():
        transcript = transcript.replace(used, written)
    outputs = iter(transcript.split(_MARKER)[1:])
    output = ""
    for block in blocks:
        if block.language == "sh":
            output = next(outputs)
        elif block.language == "text":
            assert find_missing_lines(block.text, output) == [], f"{block} differs from: {output}"


async def test_guides_work_as_written(registry: str, tmp_path: Path) -> None:
    tools = [require_program("sops"), require_program("age-keygen")]
    push_image(f"http://{registry}", "python", "3", python_image())
    push_image(f"http://{registry}", "postgres", "15", postgres_image())
    async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
        substitutions = list_substitutions(cluster, tmp_path)
        await follow_guides(cluster, tmp_path, GUIDES, substitutions, COPY, tools)


async def test_monorepo_guide_works_as_written(registry: str, tmp_path: Path) -> None:
    busybox = find_busybox().read_bytes()
    layer = build_layer(
        [LayerFile(f"bin/{name}", busybox, mode=0o755) for name in ("httpd", "cat")]
    )
    push_image(f"http://{registry}", "httpd", "1", build_image([layer], {"Env": ["PATH=/bin"]}))
    substitutions = {"busybox:1.37": f"{registry}/httpd:1"}
    async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
        await follow_guides(
            cluster, tmp_path, ["docs/guides/monorepo.md"], substitutions, SHARED_PACKAGE
        )
