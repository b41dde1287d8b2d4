"""A generated key must not hide the app's own unnoticed, nor a scratch volume seem shared."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from reconciler.cli.main import cli
from reconciler.cli.settings import CliSettings
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.admission.unsafe_deploys import UnsafeDeployError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import Source
from tests.executor.admission_harness import PINNED, AdmissionHarness, service_manifest

pytestmark = pytest.mark.asyncio(loop_scope="session")

GENERATED = 'secret "key" { generate = 32 }\n'
OWN_KEY = "SECRET_KEY=the-old-value\n"
HIDES = "hides the value in `env_file`"
SCRATCH = 'volume "static" { path = "/static"; ephemeral = true }'
SHARED = 'volume "static" { path = "/static"; size = "1Gi"; shared = true }'
UNSHARED = "do not share the ephemeral volume static"


def task_manifest(extra: str) -> str:
    return f'task "collect" {{\n  image = "{PINNED}"\n  {extra}\n}}\n'


def format_env(value: str = "${secret(key)}") -> str:
    return f'env_file = "app.env"\nenv {{ SECRET_KEY = "{value}" }}'


async def admit(
    harness: AdmissionHarness, text: str, env_file: str = OWN_KEY, **fields: object
) -> AdmittedDeploy:
    files = {"app.mill": text.encode()}
    files |= {"app.env": env_file.encode()} if "app.env" in text else {}
    request = DeployRequest(files=files, privileged=True, **fields)
    return await harness.admission.admit(harness.cluster.state, request)


def select_warnings(admitted: AdmittedDeploy, text: str) -> list[str]:
    return [warning for warning in admitted.start.warnings if text in warning]


@pytest.mark.parametrize("project", ["", 'project = "shop"\n'])
async def test_generated_key_that_hides_the_apps_own_is_refused_only_while_it_is_new(
    harness: AdmissionHarness, project: str
) -> None:
    text = project + GENERATED + service_manifest(extra=format_env()) + task_manifest(format_env())
    with pytest.raises(UnsafeDeployError, match="remove SECRET_KEY from `env`") as caught:
        await admit(harness, text)
    assert "the-old-value" not in caught.value.what
    await admit(harness, text, "OTHER=1\n")
    with pytest.raises(UnsafeDeployError, match="refused: collect"):
        await admit(harness, text, allow_unsafe=("web",))
    harness.execute(await admit(harness, text, allow_unsafe=("web", "collect")))

    admitted = await admit(harness, text)
    (warning,) = select_warnings(admitted, HIDES)
    assert warning.startswith("in web, collect, `env` sets SECRET_KEY to the generated secret key")
    assert "the-old-value" not in str(admitted)


async def test_environment_that_generates_its_own_key_is_refused(harness: AdmissionHarness) -> None:
    text = GENERATED + service_manifest(extra=format_env())
    harness.execute(await admit(harness, text, allow_unsafe=("web",)))
    harness.cluster.submit(c.PutSource(Source(name="staging", url="/srv/a", environment="staging")))
    with pytest.raises(UnsafeDeployError, match="web-staging gets a newly generated value"):
        await admit(harness, text, environment_source="staging")


async def test_key_that_another_manifest_has_generated_gets_the_warning(
    harness: AdmissionHarness,
) -> None:
    harness.execute(await admit(harness, GENERATED + service_manifest("other")))
    assert select_warnings(await admit(harness, service_manifest(extra=format_env())), HIDES)


@pytest.mark.parametrize(
    ("value", "env_file"),
    [
        ("postgres://app:${secret(key)}@db/app", OWN_KEY),
        ("${secret(typed)}", OWN_KEY),
        ("plain", OWN_KEY),
        ("${secret(key)}", "OTHER=1\n"),
        ("${secret(key)}", "SECRET_KEY=${secret(key)}\n"),
    ],
)
async def test_deliberate_override_or_unhidden_variable_gets_no_warning(
    harness: AdmissionHarness, value: str, env_file: str
) -> None:
    harness.set_secret("typed", "a")
    text = GENERATED + service_manifest(extra=format_env(value))
    assert not select_warnings(await admit(harness, text, env_file), HIDES)


@pytest.mark.parametrize(
    ("task", "service", "count"),
    [
        (f'run = "before"; {SCRATCH}', SCRATCH, 1),
        (f'run = "before"; {SHARED}', SHARED, 0),
        (f'run = "before"; {SCRATCH}', SCRATCH.replace('"static"', '"tmp"'), 0),
        (f'schedule = "@daily"; {SCRATCH}', SCRATCH, 0),
    ],
)
async def test_ephemeral_volume_gets_a_warning_only_if_a_pre_deploy_task_seems_to_fill_it(
    harness: AdmissionHarness, tmp_path: Path, task: str, service: str, count: int
) -> None:
    text = task_manifest(task) + service_manifest(extra=service)
    assert len(select_warnings(await admit(harness, text), UNSHARED)) == count
    (tmp_path / "app.mill").write_text(text)
    validation = CliRunner().invoke(cli, ["validate", str(tmp_path)], obj=CliSettings())
    assert (validation.exit_code, validation.output.count(UNSHARED)) == (0, count)
