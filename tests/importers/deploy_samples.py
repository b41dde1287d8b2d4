"""Deploy imported projects to a real cluster, with every image replaced by the test server.

`python -m tests.importers.deploy_samples DIR [PART]`: DIR is as for `tests.importers.measure`, and
a PART such as `2/4` selects the second of four shards. This exercises everything but the programs:
environment, files, volumes, ports, limits, dependencies, tasks and routes. Commands, health checks
and named users depend on the original images, so they are removed.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from tests.images.build import push_image, server_image
from tests.images.registry import local_registry
from tests.importers.measure import (
    SampleProject,
    evaluate_import,
    find_sample_projects,
    import_project,
)
from tests.support.ports import free_base_port

MILL_EXECUTABLE = str(Path(sys.executable).parent / "mill")
MANIFEST_FILENAME = "stand-in.mill"
_IMAGE_SPECIFIC_SETTINGS_RE = re.compile(
    r'^  (command|entrypoint|registry_auth|workdir) += .*\n|^  user += "[^"\d].*\n'
    r"|^    PORT +=.*\n|^\n?  health \{\n(?:    .*\n)*  \}\n",
    re.MULTILINE,
)


def replace_images(text: str, image: str) -> str:
    """Return the manifest with every image replaced by `image`, and image-specific settings
    removed.
    """
    stripped = _IMAGE_SPECIFIC_SETTINGS_RE.sub("", text)
    stripped = re.sub(r'^  image( +)= ".*"', f'  image\\1= "{image}"', stripped, flags=re.MULTILINE)
    return re.sub(
        r'^(task ".*" \{\n)', r'\1  command = ["exit", "0"]\n', stripped, flags=re.MULTILINE
    )


class SampleDevCluster:
    """A `mill dev` cluster with ample capacity, in a temporary directory."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.env = {**os.environ, "HOME": str(home)}
        self.data_args = ("--data", str(home / "dev"))

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        args = [
            MILL_EXECUTABLE,
            "dev",
            "--nodes",
            "2",
            "--cpu",
            "100",
            "--memory",
            "500G",
            "--base-port",
            str(free_base_port()),
            *self.data_args,
        ]
        with subprocess.Popen(args, env=self.env, stdout=subprocess.PIPE, text=True) as child:
            try:
                assert child.stdout is not None
                if not any(line.startswith("ready") for line in child.stdout):
                    raise SystemExit("mill dev ended before it was ready")
                yield
            finally:
                child.send_signal(signal.SIGINT)
                child.communicate()
                subprocess.run(
                    [MILL_EXECUTABLE, "dev", "--reset", *self.data_args],
                    env=self.env,
                    check=False,
                    capture_output=True,
                )

    def run_mill(self, *args: str, cwd: Path | None = None, text: str = "") -> tuple[int, str]:
        process = subprocess.run(
            [MILL_EXECUTABLE, *args],
            env=self.env,
            cwd=cwd,
            input=text,
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        return process.returncode, process.stdout

    def try_deploy(self, project: SampleProject, image: str) -> tuple[bool, str]:
        """Deploy a project, replacing the previous one. Return (success, command output)."""
        result = import_project(project)
        for secret in result.secrets:
            self.run_mill("secret", "set", secret.name, text="x1")
        file = project.directory / MANIFEST_FILENAME
        file.write_text(replace_images(result.text, image))
        try:
            code, output = self.run_mill(
                "deploy", "--prune", "--yes", MANIFEST_FILENAME, cwd=project.directory
            )
        finally:
            file.unlink()
        return code == 0, output.strip()


def main() -> None:
    root = Path(sys.argv[1])
    part, parts = map(int, (sys.argv[2] if len(sys.argv) > 2 else "1/1").split("/"))
    selected = [
        candidate
        for candidate in find_sample_projects(root)
        if evaluate_import(candidate)[::2] == (2, False)
    ][part - 1 :: parts]
    started_at, success_count = time.monotonic(), 0
    with (
        tempfile.TemporaryDirectory(prefix="mill-stand-ins-") as name,
        local_registry(Path(name) / "registry") as url,
    ):
        push_image(url, "stand-in", "v1", server_image("v1"))
        cluster = SampleDevCluster(Path(name))
        with cluster.running():
            for project in selected:
                succeeded, output = cluster.try_deploy(
                    project, f"{url.removeprefix('http://')}/stand-in:v1"
                )
                success_count += succeeded
                lines = output.splitlines()[-1:] if succeeded else output.splitlines()
                print(f"{project.directory.name}:", *lines, sep="\n  ", flush=True)
    print(f"{success_count} of {len(selected)} run, in {time.monotonic() - started_at:.0f} s")


if __name__ == "__main__":
    main()
