"""Demo step: deploy a source directory in two commands, then update it with `git push`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from pathlib import Path
from typing import TYPE_CHECKING

import httpx

from examples.demo.images import python_image
from examples.demo.output import DemoError, print_line
from tests.images.build import push_image

if TYPE_CHECKING:
    from examples.demo.__main__ import Demo

HOST = "hello.example.com"
PROGRAM = """\
import os
from http.server import BaseHTTPRequestHandler, HTTPServer

class Hello(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"hello\\n")

HTTPServer(("", int(os.environ["PORT"])), Hello).serve_forever()
"""
DOCKERFILE = """\
FROM REGISTRY/python:3
COPY hello.py /
CMD ["/hello.py"]
"""


def publish_base_image(url: str) -> None:
    """Push the Python base image that the program's Dockerfile uses."""
    push_image(url, "python", "3", python_image())


async def install_buildkit() -> None:
    """Install BuildKit, which the running nodes then find. The first time, this compiles it."""
    child = await asyncio.create_subprocess_exec(
        "bash",
        "scripts/buildkit.sh",
        cwd=Path(__file__).parents[2],
        stdin=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        if await child.wait():
            raise DemoError("cannot install BuildKit; the output above has the reason")
    except asyncio.CancelledError:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGINT)  # so that it deletes the compiler's files
        await child.wait()
        raise


async def show_deploy_from_source(demo: Demo) -> None:
    """Build and deploy a program manually, then update it through a repository hosted by the
    cluster.
    """
    await install_buildkit()
    await asyncio.to_thread(publish_base_image, f"http://{demo.registry}")
    project_dir = demo.directory / "hello"
    project_dir.mkdir()
    (project_dir / "hello.py").write_text(PROGRAM)
    (project_dir / "Dockerfile").write_text(DOCKERFILE.replace("REGISTRY", demo.registry))
    await demo.run("ls", cwd="hello")
    await demo.run("mill", "new", cwd="hello")
    await demo.run("mill", "deploy", cwd="hello")
    await expect_response(demo, "hello")
    git = ("git", "-c", "user.name=Ada", "-c", "user.email=ada@example.com", "-C", "hello")
    await demo.run_quietly(*git, "init", "-q", "-b", "main")
    await demo.run_quietly("mill", "git", "add", "hello")
    (project_dir / "hello.py").write_text(PROGRAM.replace('b"hello', 'b"hello, world'))
    await demo.run_quietly(*git, "add", "-A")
    await demo.run_quietly(*git, "commit", "-q", "-m", "Greet everybody")
    await demo.run("mill", "git", "remote", "hello", cwd="hello")
    started_at = time.monotonic()
    polling = asyncio.create_task(poll_for_response(demo, "hello, world"))
    await demo.run(*git, "push", "mill", "main", display_as="git push mill main")
    body, responded_at = await polling
    print_and_check_response(body, "hello, world")
    print_line(
        f"  {responded_at - started_at:.1f} s from the push to the first response from the new "
        "version"
    )


async def expect_response(demo: Demo, expected: str) -> None:
    """Poll the ingress until it responds with `expected`, and print the response."""
    body, _ = await poll_for_response(demo, expected)
    print_and_check_response(body, expected)


async def poll_for_response(demo: Demo, expected: str) -> tuple[str, float]:
    """Poll the ingress for up to 60 s until it returns `expected`; return the last body and the
    time.

    Uses an in-process client, because running curl in a loop would take a third of a CPU from the
    deploy.
    """
    url, started_at, body = f"http://127.0.0.1:{demo.port(1, 4)}/", time.monotonic(), ""
    async with httpx.AsyncClient(trust_env=False, timeout=5) as client:
        while body != expected and time.monotonic() - started_at < 60:
            with contextlib.suppress(httpx.HTTPError):
                body = (await client.get(url, headers={"host": HOST})).text.strip()
            await asyncio.sleep(0.02)
    return body, time.monotonic()


def print_and_check_response(body: str, expected: str) -> None:
    print_line(f"$ curl http://{HOST}/\n  {body}")
    if body != expected:
        raise DemoError(f"{HOST} did not respond with {expected}")
