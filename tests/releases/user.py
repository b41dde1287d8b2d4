"""A user of the cluster, with the real CLI and a browser."""

from __future__ import annotations

import io
import json
import shlex
from collections.abc import Callable
from typing import Any, NamedTuple

import httpx
import pytest

from reconciler.cli.main import run_command_line
from tests.releases.cluster import StoryCluster, send_request
from tests.releases.html import Element, parse_html


class CommandResult(NamedTuple):
    code: int
    stdout: str
    stderr: str

    @property
    def text(self) -> str:
        return self.stdout + self.stderr


class User:
    """A user who connects to a follower or, to save the time of forwarding, to the leader."""

    def __init__(
        self, cluster: StoryCluster, name: str, token: str, *, uses_follower: bool = True
    ) -> None:
        self.name, self.uses_follower = name, uses_follower
        self._cluster, self._token = cluster, token
        self._cookie = ""

    @property
    def _url(self) -> str:
        return self._cluster.follower_url if self.uses_follower else self._cluster.leader_url

    def run(self, command: str, answer: Callable[[], str] | None = None) -> CommandResult:
        """Run a command line that starts with `mill`.

        With `answer`, the command has a terminal, and reads the reply to each question from it.
        """
        connection = ["--address", self._url, "--token", self._token]
        stdout, stderr = (io.TextIOWrapper(io.BytesIO(), "utf-8") for _ in range(2))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("sys.stdout", stdout)
            patch.setattr("sys.stderr", stderr)
            if answer:
                stdin = io.StringIO()
                stdin.readline = answer
                stdin.isatty = stderr.isatty = lambda: True
                patch.setattr("sys.stdin", stdin)
            code = run_command_line([*connection, *shlex.split(command)[1:]])
        for stream in (stdout, stderr):
            stream.seek(0)
        return CommandResult(code, stdout.read(), stderr.read())

    def read(self, command: str) -> str:
        """Return the output of a command that must succeed."""
        result = self.run(command)
        assert result.code == 0, f"{command} exits with {result.code}: {result.text}"
        return result.text

    def read_json(self, command: str) -> Any:
        result = self.run(f"{command} --json")
        assert result.code == 0, f"{command} exits with {result.code}: {result.text}"
        return json.loads(result.stdout)

    def get_json(self, path: str) -> Any:
        response = self._send("GET", path, {"authorization": f"Bearer {self._token}"})
        assert response.status_code == 200, f"GET {path}: {response.text}"
        return json.loads(response.content)

    def post(self, path: str) -> httpx.Response:
        return self._send("POST", path, {"authorization": f"Bearer {self._token}"})

    def fetch_page(self, path: str) -> httpx.Response:
        return self._send("GET", path, {"cookie": self._sign_in()})

    def open_page(self, path: str) -> Element:
        """Return the main part of a page of the web UI."""
        response = self.fetch_page(path)
        assert response.status_code == 200, f"GET {path} returns {response.status_code}"
        return parse_html(response.text[response.text.index("<main") :])

    def submit(self, form: Element, **changes: str) -> httpx.Response:
        """Submit a form with its first button, and some fields changed. "" unticks a checkbox."""
        fields = {
            field.attributes["name"]: field.attributes.get("value", "on")
            for field in (*form.find_all("input"), next(form.find_all("button")))
            if "name" in field.attributes
            and (field.attributes.get("type") != "checkbox" or "checked" in field.attributes)
        }
        data = {name: value for name, value in (fields | changes).items() if changes.get(name, 1)}
        return self._send("POST", form.attributes["action"], {"cookie": self._sign_in()}, data)

    def log_out(self) -> None:
        self._send("POST", "/logout", {"cookie": self._sign_in()})
        self._cookie = ""

    def _sign_in(self) -> str:
        if not self._cookie:
            response = self._send("POST", "/login", {}, {"token": self._token})
            self._cookie = response.headers["set-cookie"].partition(";")[0]
        return self._cookie

    def _send(
        self, method: str, path: str, headers: dict[str, str], form: dict[str, str] | None = None
    ) -> httpx.Response:
        url = self._url
        headers = {**headers, "origin": url, "sec-fetch-site": "same-origin"}
        request = httpx.Request(method, url + path, headers=headers, data=form)
        return send_request(self._cluster, request)
