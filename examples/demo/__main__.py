"""`make demo`: images, registry, cluster, deploy, traffic, a broken deploy, a push, a rebuild."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

from examples.demo.bad_release import show_bad_release
from examples.demo.output import DemoError, describe_failure, print_line
from examples.demo.source import show_deploy_from_source
from examples.demo.stack import show_shop_stack
from examples.demo.total_loss import prepare_for_total_loss, show_rebuild
from tests.end_to_end.load import LoadGenerator, generate_load
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry
from tests.support.ports import free_base_port

DEMO_DIR = Path(__file__).parent
MILL = str(Path(sys.executable).parent / "mill")
HOST = "app.example.com"
MIN_FREE_BYTES = 3 * 1024**3
GIT = ("git", "-c", "user.name=Ada", "-c", "user.email=ada@example.com", "-C", "work")


def check_prerequisites() -> None:
    """Raise DemoError if a program or disk space is missing. `make demo` checks the privileges."""
    for program in ("containerd", "runc", "docker-registry", "git", "curl", "dig"):
        if shutil.which(program) is None:
            raise DemoError(f"{program} is missing: run make demo, which installs it")
    free = shutil.disk_usage(".").free
    if free < MIN_FREE_BYTES:
        raise DemoError(
            f"3 GB of free disk space is required, but only {free // 1024**2} MB is available"
        )


class Demo:
    """A demo cluster and the commands that run against it, in a temporary directory."""

    def __init__(self, directory: Path, registry: str) -> None:
        self.directory = directory
        self.registry = registry
        self.base_port = free_base_port()
        # A separate HOME leaves the user's own contexts untouched.
        self.env = {**os.environ, "HOME": str(directory), "GIT_CONFIG_NOSYSTEM": "1"}

    def port(self, node: int, offset: int) -> int:
        return self.base_port + 10 * (node - 1) + offset

    async def run(
        self,
        *argv: str,
        display_as: str = "",
        stdin_text: str = "",
        check: bool = True,
        cwd: str = ".",
    ) -> str:
        """Run a command, print it and each line of its output at once, and return the output."""
        print_line(f"$ {display_as or ' '.join(argv)}")
        program = MILL if argv[0] == "mill" else argv[0]
        child = await asyncio.create_subprocess_exec(
            program,
            *argv[1:],
            env=self.env,
            cwd=self.directory / cwd,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        assert child.stdin is not None
        assert child.stdout is not None
        child.stdin.write(stdin_text.encode())
        child.stdin.close()
        lines = []
        try:
            async for line in child.stdout:
                lines.append(line.decode().rstrip())
                print_line(lines[-1])
        except BaseException:
            with contextlib.suppress(ProcessLookupError):
                child.terminate()
            raise
        finally:
            await child.wait()
        if check and child.returncode:
            raise DemoError(f"{' '.join(argv)} exited with code {child.returncode}")
        return "\n".join(lines)

    async def run_quietly(self, *argv: str) -> None:
        """Run a command without printing anything."""
        await self.capture_output(*argv)

    async def capture_output(self, *argv: str, check: bool = True) -> str:
        """Run a command silently and return its stdout. Raises DemoError if it fails and `check` is
        set.
        """
        child = await asyncio.create_subprocess_exec(
            MILL if argv[0] == "mill" else argv[0],
            *argv[1:],
            env=self.env,
            cwd=self.directory,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            start_new_session=True,  # Ctrl-C must not reach the command that deletes the cluster
        )
        stdout, errors = await child.communicate()
        if check and child.returncode:
            raise DemoError(f"{' '.join(argv)}: {(stdout + errors).decode().strip()}")
        return stdout.decode()

    @contextlib.asynccontextmanager
    async def run_cluster(self) -> AsyncIterator[None]:
        """Run `mill dev --nodes 3` until the context exits."""
        # Four CPUs per node, regardless of the host: a drain needs spare capacity on the other
        # nodes.
        argv = [
            "dev",
            "--nodes",
            "3",
            "--cpu",
            "4",
            "--data",
            "dev",
            "--base-port",
            str(self.base_port),
        ]
        print_line(f"$ mill {' '.join(argv)}")
        child = await asyncio.create_subprocess_exec(
            MILL,
            *argv,
            env=self.env,
            cwd=self.directory,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        assert child.stdout is not None
        try:
            async with asyncio.timeout(90):
                while line := (await child.stdout.readline()).decode().rstrip():
                    print_line(line)
                    if line.split()[:1] == ["ready"]:
                        break
                else:
                    raise DemoError("mill dev exited before it was ready")
            drain_task = asyncio.create_task(child.stdout.read())
            yield
            drain_task.cancel()
        finally:
            deleting = asyncio.create_task(self.delete_cluster(child))
            try:
                await asyncio.shield(deleting)
            finally:
                await deleting  # also if a signal arrives meanwhile

    async def delete_cluster(self, dev: asyncio.subprocess.Process) -> None:
        """Stop `mill dev`, and delete its containers, mounts and data."""
        with contextlib.suppress(ProcessLookupError):
            dev.send_signal(signal.SIGINT)
            dev.send_signal(signal.SIGTERM)  # the second signal kills the containers
        await dev.wait()
        await self.run_quietly(MILL, "dev", "--reset", "--volumes", "--data", "dev")

    def manifest(self, tag: str = "v1", deadline: str = "") -> str:
        text = (DEMO_DIR / "app.mill").read_text().replace("registry.example.com", self.registry)
        text = text.replace("/web:v1", f"/web:{tag}")
        return (
            text.replace('interval = "5s"', f'interval = "5s"; deadline = "{deadline}"')
            if deadline
            else text
        )

    async def wait_for_both_replicas(self, version: str) -> None:
        """Send requests through the ingress until both replicas have responded with `version`."""
        url = f"http://127.0.0.1:{self.port(1, 4)}/"
        seen: set[str] = set()
        print_line(f"$ curl -H 'Host: {HOST}' {url}")
        started_at = time.monotonic()
        while time.monotonic() - started_at < 60:  # a deploy may be in progress
            child = await asyncio.create_subprocess_exec(
                "curl", "-sS", "-m", "5", "-H", f"Host: {HOST}", url, stdout=asyncio.subprocess.PIPE
            )
            response = (await child.communicate())[0].decode().strip()
            if f"version={version}" in response and response not in seen:
                seen.add(response)
                print_line(f"  {response}")
            if len(seen) == 2:
                return
        raise DemoError(f"only {len(seen)} replicas of {version} answered")

    async def dig(self, name: str) -> None:
        address = await self.run("dig", "+short", "@127.0.0.1", "-p", str(self.port(2, 3)), name)
        if not address:
            raise DemoError(f"{name} does not resolve")

    async def show_broken_deploy(self, traffic: LoadGenerator) -> None:
        """Deploy a version that never becomes healthy, and check that no request fails."""
        (self.directory / "broken.mill").write_text(self.manifest("vbad", deadline="3s"))
        stdout = await self.run("mill", "deploy", "-f", "broken.mill", check=False)
        if "rolled back" not in stdout:
            raise DemoError("the broken deploy was not rolled back")
        print_line(f"  {traffic.sent} requests during the deploy, {len(traffic.failures)} failed")
        if traffic.failures or not traffic.sent:
            raise DemoError(f"requests failed: {traffic.failures[:3]}")

    async def show_git_deploy(self) -> None:
        """Demonstrate a git source, a push announced by webhook, and a hotfix."""
        await self.run_quietly("git", "init", "-q", "--bare", "-b", "main", "app.git")
        await self.run_quietly("git", "clone", "-q", "app.git", "work")
        await self.run_quietly(*GIT, "checkout", "-q", "-b", "main")
        await self.commit("v1")
        await self.run_quietly(*GIT, "push", "-q", "origin", "main")
        await self.run(
            "mill", "git", "add", "app", f"file://{self.directory}/app.git", "--poll", "1h"
        )
        await self.wait_until_synced()
        secret = await self.capture_output("mill", "--quiet", "git", "webhook", "app")
        head = await self.commit("v2")
        print_line("$ git commit -m 'web: v2'")
        await self.run(*GIT, "push", "-q", "origin", "main", display_as="git push")
        await self.send_push_webhook(secret.strip())
        await self.wait_until_synced(head)
        await self.run("mill", "git", "show", "app")
        await self.wait_for_both_replicas("v2")
        print_line("\n# override git with a manual hotfix, then discard it")
        (self.directory / "hotfix.mill").write_text(self.manifest("v1"))
        await self.run("mill", "deploy", "hotfix.mill")
        await self.run("mill", "hotfix", "list")
        await self.run("mill", "hotfix", "discard", "web")
        await self.wait_for_both_replicas("v2")

    async def commit(self, tag: str) -> str:
        """Commit the manifest with web at image tag `tag`, and return the commit id."""
        (self.directory / "work" / "app.mill").write_text(self.manifest(tag))
        await self.run_quietly(*GIT, "add", "app.mill")
        await self.run_quietly(*GIT, "commit", "-q", "-m", f"web: {tag}")
        return (await self.capture_output(*GIT, "rev-parse", "HEAD")).strip()

    async def send_push_webhook(self, secret: str) -> None:
        """Send a push webhook, signed the way GitHub, Gitea and Forgejo sign it."""
        body = json.dumps({"ref": "refs/heads/main"})
        signature = hmac.new(secret.encode(), body.encode(), "sha256").hexdigest()
        await self.run_quietly(
            "curl",
            "-sS",
            "--fail-with-body",
            "-H",
            "Content-Type: application/json",
            "-H",
            "X-GitHub-Event: push",
            "-H",
            f"X-Hub-Signature-256: sha256={signature}",
            "-d",
            body,
            f"http://127.0.0.1:{self.port(1, 4)}/.well-known/mill/hooks/app",
        )
        print_line(
            "  the repository's webhook notifies the cluster: POST /.well-known/mill/hooks/app"
        )

    async def wait_until_synced(self, head: str = "") -> None:
        """Wait until commit `head` is deployed, or any commit if `head` is empty."""
        started_at = time.monotonic()
        while time.monotonic() - started_at < 60:
            source_status = json.loads(
                await self.capture_output("mill", "--json", "git", "show", "app")
            )
            if (
                source_status["status"] == "synced"
                and source_status["applied"]
                and head in source_status["applied"]
            ):
                return
        raise DemoError("the pushed commit was not deployed within 60 s")

    async def run_all_steps(self) -> None:
        (self.directory / "app.mill").write_text(self.manifest())
        await self.run("mill", "secret", "set", "db.url", stdin_text="postgres://db.internal/app")
        await self.run("mill", "deploy", "-f", "app.mill")
        print_line("\n# both replicas respond through the ingress, and names resolve")
        await self.wait_for_both_replicas("v1")
        await self.dig("web.mill")
        await self.dig("api.mill")
        print_line("\n# deploy a version that never becomes healthy, under load")
        async with generate_load(self.port(1, 4), self.port(2, 4), host=HOST) as traffic:
            await self.show_broken_deploy(traffic)
        print_line(
            "\n# a bad release: it is healthy, fails 30 % of requests, and mill rolls it back"
        )
        await show_bad_release(self, HOST)
        print_line("\n# deploy from a git repository")
        await self.show_git_deploy()
        print_line("\n# deploy from source code in two commands, then update it with git push")
        await show_deploy_from_source(self)
        print_line(
            "\n# deploy a full stack (examples/stack): PostgreSQL, a migration, an API, a worker, "
            "a frontend"
        )
        await show_shop_stack(self)


def cancel_at_first_signal() -> list[int]:
    """Cancel the current task at the first SIGINT or SIGTERM, and return a list that receives the
    signals. Later signals are only recorded, so that they cannot interrupt the cleanup.
    """
    task, received = asyncio.current_task(), list[int]()
    assert task is not None

    def cancel(number: int) -> None:
        print_line("\nstopping: removing everything that the demo created...")
        if not received:
            task.cancel()
        received.append(number)

    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, cancel, number)
    return received


async def main() -> int:
    started_at = time.monotonic()
    signals = cancel_at_first_signal()
    try:
        check_prerequisites()
        with tempfile.TemporaryDirectory(prefix="mill-demo-") as directory:
            registry_dir = Path(directory) / "registry"
            registry_dir.mkdir()
            print_line("# build two small images and push them to a local registry")
            with local_registry(registry_dir) as url:
                publish_demo_images(url)
                demo = Demo(Path(directory), url.removeprefix("http://"))
                print_line(f"  {demo.registry}/web, {demo.registry}/api\n\n# start three nodes")
                async with demo.run_cluster():
                    await demo.run_all_steps()
                    print_line("\n# lose every node; only the backup store and its password remain")
                    token = await prepare_for_total_loss(demo)
                print_line("\n# start three empty nodes, and bring everything back")
                async with demo.run_cluster():
                    await show_rebuild(demo, token)
    except asyncio.CancelledError:
        return 128 + signals[0]
    except Exception as error:  # noqa: BLE001  # a traceback does not help someone who tries mill
        print(f"error: {describe_failure(error)}", file=sys.stderr)
        return 1
    print_line(
        f"\ndemo done in {time.monotonic() - started_at:.0f} s; everything it created was removed"
    )
    return 0


if __name__ == "__main__":
    raise SystemExit(asyncio.run(main()))
