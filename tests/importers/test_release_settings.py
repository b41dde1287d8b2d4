"""Generated and imported services get their stop signal, and run no job or schedule twice."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

from reconciler.importers.project.stop_signals import pass_signal_on
from tests.importers.helpers import (
    FakeProjectFiles,
    generate,
    import_service,
    import_task,
    import_todos,
    read_generated_manifest,
    run_import,
    stack,
)

SCRIPTS = {
    "start": "node a.js",
    "nested": "yarn start",
    "logged": "node a.js 2>&1",
    "piped": "node a.js | pino",
    "cycle": "npm run cycle",
    "versioned": "node a.js $npm_package_version",
    "preprepared": "true",
    "prepared": "node a.js",
}


@pytest.mark.parametrize(
    ("command", "has_bash", "ending"),
    [
        ("npm start", True, "exec npm start"),
        ("A=1 yarn start -v", True, "exec env A=1 npm run start -- -v"),
        ("yarn workspace api serve", True, "exec npm run serve --workspace api"),
        ("yarn node a.js", True, "; exec node a.js"),
        ("yarn nested", True, "; exec node a.js"),
        ("pnpm logged", True, "; exec node a.js 2>&1"),
        ("npm run prepared", False, "; npm run preprepared && exec node a.js"),
        ("npm run piped", True, None),
        ("npm run cycle", True, None),
        ("npm run versioned", False, None),
        ("npm start -w api", False, None),
        ("cd api && npm start", False, None),
        ("a & b", True, None),
    ],
)
def test_command_passes_the_signal_on_or_is_reported(
    command: str, has_bash: bool, ending: str | None
) -> None:
    files = FakeProjectFiles({"package.json": json.dumps({"scripts": SCRIPTS})})
    start = pass_signal_on(files, command, has_bash=has_bash)
    assert start.gets_signal == (ending is not None)
    assert start.line.endswith(ending) if ending else start.line.replace("exec ", "") == command


@pytest.mark.parametrize(
    ("lock", "runner"), [("# yarn lockfile v1", "npm"), ("__metadata:", "yarn")]
)
def test_only_modern_yarn_starts_the_app(lock: str, runner: str, tmp_path: Path) -> None:
    generate(tmp_path, {"package.json": json.dumps({"scripts": SCRIPTS}), "yarn.lock": lock})
    lines = (tmp_path / "Dockerfile").read_text().splitlines()
    assert lines[-1] == f"CMD exec {runner} run start"
    assert "ENV npm_config_script_shell=/bin/bash" in lines


def test_yarn_1_still_starts_an_app_with_plug_n_play(tmp_path: Path) -> None:
    package = json.dumps({"scripts": SCRIPTS, "installConfig": {"pnp": True}})
    assert "no stop signal" in generate(tmp_path, {"package.json": package, "yarn.lock": ""})
    assert (tmp_path / "Dockerfile").read_text().endswith("CMD exec yarn run start\n")


def test_worker_in_an_own_image_replaces_its_shell_without_bash(tmp_path: Path) -> None:
    files = {
        "Dockerfile": 'FROM node:24-alpine\nCMD ["npm", "start"]\n',
        "package.json": '{"scripts": {"start": "node a.js", "jobs": "true && work"}}',
        "Procfile": "worker: QUEUE=mail npm run jobs -- -v\n",
        "node_modules/.bin/work": "#!/bin/sh\necho $PPID $QUEUE $1\n",
    }
    assert "Dockerfile may lose the stop signal" in generate(tmp_path, files)
    (tmp_path / "node_modules/.bin/work").chmod(0o755)
    command = read_generated_manifest(tmp_path).services[1].command
    assert subprocess.check_output(command, cwd=tmp_path, text=True) == f"{os.getpid()} mail -v\n"
    assert "bash" not in (tmp_path / "app.mill").read_text()


def test_procfile_processes_get_their_release_settings(tmp_path: Path) -> None:
    procfile = "web: a\nworker: celery worker -Q heartbeat\nticks: celery -A a beat\nclock: a | b\n"
    procfile += "periodic: celery worker -Q beat\n"
    output = generate(tmp_path / "a", {"requirements.txt": "", "Procfile": procfile})
    web, *others = read_generated_manifest(tmp_path / "a").services
    assert (web.watch_ms, web.watch_errors, web.singleton) == (0, 0, False)
    assert {spec.name for spec in others if spec.singleton} == {"a-ticks", "a-clock"}
    assert {spec.kill_timeout_ms for spec in others} == {30_000}
    assert "a-clock may get no stop signal" in output


def test_imported_scheduler_is_a_singleton_unless_routed_or_replicated() -> None:
    text = stack(
        "ticks: {image: a, command: [celery, -A, a, beat]}",
        "scheduler: {image: a, ports: ['80:80']}",
        "many: {image: a, command: celery worker -B, scale: 2}",
    )
    assert import_service(text, "ticks").singleton
    routed = import_service(text, "scheduler")
    assert (routed.singleton, routed.watch_ms, routed.watch_errors) == (False, 0, 0)
    assert not import_service(text, "many").singleton
    assert "each replica of this scheduler" in import_todos(text)


def test_kamal_import_names_its_certificate_and_no_hidden_hook() -> None:
    text = """
        service: shop
        servers: {web: [a], ticks: {hosts: [a], cmd: bundle exec clockwork clock.rb}}
        proxy: {host: shop.example.com, ssl: {certificate_pem: CRT, private_key_pem: KEY}}
    """
    result = run_import(text, files={".kamal/hooks/.keep": "", ".kamal/hooks/pre-build.sample": ""})
    assert [secret.name for secret in result.secrets] == ["shop.crt", "shop.key"]
    assert ".keep" not in result.text
    assert "pre-build" not in result.text
    assert '"always"' in result.text
    assert import_service(text, "shop-ticks").singleton


def test_plug_n_play_does_not_affect_a_command_without_yarn() -> None:
    files = FakeProjectFiles({"package.json": '{"installConfig": {"pnp": true}}'})
    assert pass_signal_on(files, "node a.js", has_bash=True) == ("exec node a.js", True)


def test_web_service_that_also_runs_a_scheduler_is_not_a_singleton() -> None:
    text = stack("web: {image: a, ports: ['80:80'], command: [sh, -c, 'celery beat & serve']}")
    assert not import_service(text).singleton


def test_scheduler_on_every_node_is_no_singleton() -> None:
    text = stack("cron: {image: a, deploy: {mode: global}}")
    assert not import_service(text, "cron").singleton
    assert "each replica of this scheduler" in import_todos(text)


def test_task_with_the_name_of_a_scheduler_is_no_singleton() -> None:
    text = stack(
        "cron: {image: a}",
        "web: {image: a, depends_on: {cron: {condition: service_completed_successfully}}}",
    )
    assert import_task(text, "cron").run == "before"
    assert "singleton" not in run_import(text).text
