"""Try every setting that names a secret against every rule about a secret's owner."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import get_args

import pytest
from msgspec.structs import replace

from reconciler.api.server.error_responses import ForbiddenError
from reconciler.api.server.handlers.secrets import _check_token_may_set_secret
from reconciler.errors import MillError
from reconciler.executor.leader.admission.change_requests import SourceRollbackRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_secrets import map_non_container_secret_users
from reconciler.fsm.resource_uses import UserKind, iter_resource_uses
from reconciler.fsm.state_records import PreviewSettings, SignInProvider, Token, UiSettings
from reconciler.fsm.token_scopes import limit_to_project, limit_to_services
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.source_with_secrets import (
    FILES,
    FIRST,
    FROM_FILE,
    ROLLBACK,
    SECOND,
    WEB,
    SourceUnderTest,
)

pytestmark = pytest.mark.asyncio(loop_scope="session")

SETTINGS = {
    "git token": "source blog",
    "forge token": "source blog",
    "password": "source blog",
    "previews' password": "the previews of blog",
    "previews' certificate": "the previews of blog",
    "alarm": "alarm ops",
    "log export": "log export out",
    "sign-on": "the sign-in of the web UI",
}
"""Each setting, and its name in a refusal."""
CREDENTIALS = {"git token", "forge token", "sign-on"}
PREVIEWS = {"previews' password", "previews' certificate"}


def read(secret: str, top: str = "") -> str:
    return top + service_manifest("web", extra=f'env {{ KEY = "${{secret({secret})}}" }}')


async def apply_setting(
    harness: AdmissionHarness, setting: str, secret: str, project: str = "blog", **fields: str
) -> None:
    """Add the source `blog`, which runs `project`, and let one setting name a secret."""
    if secret not in harness.cluster.state.secrets:
        harness.set_secret(secret, "https://hook.test")
    source_fields = {"git token": "secret_ref", "forge token": "forge_secret", "password": "auth"}
    if setting in source_fields:
        fields[source_fields[setting]] = secret
    source = SourceUnderTest(harness, "blog", **fields)
    await source.push(f'project = "{project}"\n' + service_manifest("site"))
    if setting in PREVIEWS:
        field = "auth" if setting == "previews' password" else "tls_secret"
        harness.cluster.submit(
            c.SetPreviews("blog", PreviewSettings(host="p.test", **{field: secret}))
        )
    elif setting == "alarm":
        await harness.deploy(f'alarm "ops" {{ slack = "{secret}" }}', privileged=True)
    elif setting == "log export":
        text = f'log_export "out" {{ url = "https://logs.test/v1/logs"; auth = "{secret}" }}'
        await harness.deploy(text, privileged=True)
    elif setting == "sign-on":
        sign_in = SignInProvider(issuer="https://id.test", client="mill", secret=secret)
        settings = UiSettings(sign_in=sign_in)
        harness.cluster.state = replace(harness.cluster.state, ui_settings=settings)


async def read_as_limited_source(harness: AdmissionHarness, setting: str) -> None:
    await apply_setting(harness, setting, "key")
    await SourceUnderTest(harness, services=("web",)).admit(read("key"))


async def read_as_project_token(harness: AdmissionHarness, setting: str) -> None:
    await apply_setting(harness, setting, "key-shop")
    text = read("key-shop", 'project = "shop"\nglobal_secrets = ["key-shop"]\n')
    await harness.admit(text, scopes=limit_to_project("shop"))


async def read_by_project_suffix(harness: AdmissionHarness, setting: str) -> None:
    await apply_setting(harness, setting, "key-shop")
    await harness.admit(read("key", 'project = "shop"\n'), privileged=True)


async def read_by_environment_suffix(harness: AdmissionHarness, setting: str) -> None:
    await apply_setting(harness, setting, "key-staging")
    SourceUnderTest(harness, environment="staging")
    await harness.admit(read("key"), environment_source="shop", privileged=True)


async def restore_in_rollback(harness: AdmissionHarness, setting: str) -> None:
    shop = SourceUnderTest(harness)
    for value in (FIRST, SECOND):
        await shop.push(FROM_FILE + WEB, FILES[value])
    await apply_setting(harness, setting, "api.key")
    request = SourceRollbackRequest("shop", "", ROLLBACK, scopes=limit_to_services("web"))
    await harness.admission.admit(harness.cluster.state, request)


async def delete(harness: AdmissionHarness, setting: str) -> None:
    await apply_setting(harness, setting, "key")
    if users := map_non_container_secret_users(harness.cluster.state).get("key"):
        raise MillError(f"used by {users}")


async def set_as_any_setter(harness: AdmissionHarness, setting: str, project: str = "") -> None:
    await apply_setting(harness, setting, "key-shop")
    token = Token(id="t", sha256="", role="deploy", sets_secrets=True, project=project)
    _check_token_may_set_secret(token, harness.cluster.state, "key-shop", ())


async def set_as_project_token(harness: AdmissionHarness, setting: str) -> None:
    await set_as_any_setter(harness, setting, "shop")


Rule = Callable[[AdmissionHarness, str], Awaitable[None]]
RULES: dict[Rule, set[str]] = {
    read_as_limited_source: {*SETTINGS},
    read_as_project_token: {*SETTINGS},
    read_by_project_suffix: {*SETTINGS},
    read_by_environment_suffix: {*SETTINGS},
    restore_in_rollback: {*SETTINGS},
    delete: {*SETTINGS},
    set_as_any_setter: CREDENTIALS,
    set_as_project_token: SETTINGS.keys() - PREVIEWS,
}
"""Each rule, and the settings whose secret it protects."""


@pytest.mark.parametrize("setting", [*SETTINGS, "no setting"])
@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
async def test_rule_protects_the_secrets_of_its_settings(
    harness: AdmissionHarness, rule: Rule, setting: str
) -> None:
    if setting not in RULES[rule]:
        await rule(harness, setting)
        return
    with pytest.raises(MillError) as caught:
        await rule(harness, setting)
    refusal = f"{caught.value} {getattr(caught.value, 'problems', '')}"
    if rule is read_as_project_token:
        assert "does not belong to project shop" in refusal
    elif rule is restore_in_rollback and setting.endswith("password"):
        assert "access rules, which a rollback keeps" in refusal
    elif not isinstance(caught.value, ForbiddenError):
        assert SETTINGS[setting] in refusal


async def test_table_has_every_kind_of_user(harness: AdmissionHarness) -> None:
    empty = harness.cluster.state
    kinds = set()
    for setting in SETTINGS:
        harness.cluster.state = empty
        await apply_setting(harness, setting, "key")
        kinds |= {use.kind for use in iter_resource_uses(harness.cluster.state)}
    assert kinds == set(get_args(UserKind))


@pytest.mark.parametrize("setting", ["password", *sorted(PREVIEWS)])
async def test_project_and_environment_share_a_secret_with_their_own_route_settings(
    harness: AdmissionHarness, setting: str
) -> None:
    await apply_setting(harness, setting, "key-shop-staging", "shop", environment="staging")
    text = read("key", 'project = "shop"\n')
    await harness.admit(text, environment_source="blog", privileged=True)


@pytest.mark.parametrize("setting", sorted(PREVIEWS))
async def test_source_and_project_token_use_the_secrets_of_their_own_previews(
    harness: AdmissionHarness, setting: str
) -> None:
    await apply_setting(harness, setting, "key-shop", "shop", services=("*-shop",))
    text = read("key", 'project = "shop"\n')
    await harness.admit(text, scopes=limit_to_project("shop"))
    await harness.admit(text, owner="blog")
