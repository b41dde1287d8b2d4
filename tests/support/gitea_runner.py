"""A stand-in for Gitea's Actions runner, which neither Debian nor conda-forge has."""

from __future__ import annotations

import asyncio
import base64
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

import httpx
import yaml

from tests.support.gitea import USER, Gitea

TIMEOUT_S = 120
STEP_TIMEOUT_S = 600


class Runner:
    """Takes jobs from Gitea over the runner's protocol."""

    def __init__(self, gitea: Gitea) -> None:
        self._gitea = gitea
        self._url = f"{gitea.url}/api/actions/runner.v1.RunnerService"
        self._headers: dict[str, str] = {}
        token = gitea.call("POST", f"repos/{USER}/app/actions/runners/registration-token")["token"]
        runner = self._call("Register", name="runner", token=token, labels=["ubuntu-latest"])[
            "runner"
        ]
        self._headers = {"x-runner-uuid": runner["uuid"], "x-runner-token": runner["token"]}

    def _call(self, method: str, **body: object) -> Any:
        url = f"{self._url}/{method}"
        response = httpx.post(url, json=body, headers=self._headers, timeout=30, trust_env=False)
        assert response.is_success, response.text
        return response.json()

    async def _fetch_task(self) -> Any:
        async with asyncio.timeout(TIMEOUT_S):
            while not (task := self._call("FetchTask").get("task")):
                await asyncio.sleep(0.2)
        return task

    async def run_job(self, ref: str, result: str) -> None:
        """Wait for the next job, which must be for `ref`, and end it with a given result."""
        task = await self._fetch_task()
        assert task["context"]["ref_name"] == ref, task["context"]
        self._call("UpdateTask", state={"id": task["id"], "result": f"RESULT_{result}"})

    async def execute_job(self, directory: Path) -> bool:
        """Run the steps of the next job below `directory`, and return True if it has passed."""
        task = await self._fetch_task()
        has_passed = await asyncio.to_thread(self._run_steps, task, directory)
        result = "RESULT_SUCCESS" if has_passed else "RESULT_FAILURE"
        self._call("UpdateTask", state={"id": task["id"], "result": result})
        return has_passed

    def _run_steps(self, task: Any, directory: Path) -> bool:
        (job,) = yaml.safe_load(base64.b64decode(task["workflowPayload"]))["jobs"].values()
        workspace = directory / f"job-{task['id']}"
        workspace.mkdir()
        venv = directory / "python"
        url = self._gitea.add_credentials(f"{self._gitea.url}/{USER}/app.git")
        actions = {
            "actions/checkout": f'git clone -q {url} . && git checkout -q "$GITHUB_SHA"',
            # With this environment's packages, so that pip need not download mill's dependencies.
            "actions/setup-python": f"{sys.executable} -m venv {venv} && cd {venv}/lib/*/site-* "
            f"&& echo {sysconfig.get_path('purelib')} > dependencies.pth",
        }
        for step in job["steps"]:
            env = os.environ | {
                "PATH": f"{venv}/bin:/usr/bin:/bin",
                "GITHUB_SHA": task["context"]["sha"],
                "RUNNER_TEMP": str(directory),
            }
            for name, value in (job.get("env", {}) | step.get("env", {})).items():
                env[name] = re.sub(
                    r"\${{ (\w+)\.(\w+) }}", lambda match: task[match[1]].get(match[2], ""), value
                )
            script = step.get("run") or actions[step["uses"].partition("@")[0]]
            result = subprocess.run(
                ["bash", "-ec", script], cwd=workspace, env=env, check=False, timeout=STEP_TIMEOUT_S
            )
            if result.returncode:
                return False
        return True
