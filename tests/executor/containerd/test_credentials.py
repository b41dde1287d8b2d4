"""Registry authentication: the first request is anonymous, and each registry challenges
differently.
"""

import base64

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.executor.containerd import pull
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.oci.image import ImageRef
from reconciler.oci.registry import resolve_image_digest
from reconciler.oci.registry_login import parse_registry_login
from reconciler.oci.registry_session import AuthChallenge, ImagePullError, parse_auth_challenges
from tests.executor.containerd.conftest import ignore_progress
from tests.images.build import BuiltTestImage
from tests.images.fake_registry import serve_fake_registry

BEARER_CHALLENGE = 'Bearer realm="{url}/token",service="test"'


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (['Basic realm="x"'], [("basic", {"realm": "x"})]),
        (["BASIC Realm=x"], [("basic", {"realm": "x"})]),
        (["Negotiate", 'Basic realm="x"'], [("negotiate", {}), ("basic", {"realm": "x"})]),
        (['Negotiate, Basic realm="x"'], [("negotiate", {}), ("basic", {"realm": "x"})]),
        (
            ['Basic realm="a, b" , Bearer realm = "https://t", service=s'],
            [("basic", {"realm": "a, b"}), ("bearer", {"realm": "https://t", "service": "s"})],
        ),
        (
            ['Negotiate dG9rZW4==, Digest realm="a", nonce="q\\"q"'],
            [("negotiate", {}), ("digest", {"realm": "a", "nonce": 'q"q'})],
        ),
        (
            ["Bearer realm=https://t,scope=repository:a:pull,push,service=s"],
            [
                ("bearer", {"realm": "https://t", "scope": "repository:a:pull", "service": "s"}),
                ("push", {}),
            ],
        ),
        (["", ',, "'], []),
    ],
)
def test_all_challenges_in_all_headers_are_parsed(
    lines: list[str], expected: list[tuple[str, dict[str, str]]]
) -> None:
    assert parse_auth_challenges(lines) == [
        AuthChallenge(scheme, parameters) for scheme, parameters in expected
    ]


@pytest.mark.slow
@given(st.lists(st.text(st.sampled_from('Basic Bearer realm="x\\",= '), max_size=60), max_size=4))
def test_challenge_parser_accepts_arbitrary_text(lines: list[str]) -> None:
    parse_auth_challenges(lines)


@pytest.mark.parametrize(
    ("secret", "registry", "user", "password"),
    [
        ("me:pass:word\n", "r.example", "me", "pass:word"),
        ("me:ends with a blank ", "r.example", "me", "ends with a blank "),
        (" ghp_x\r\n", "ghcr.io", "token", "ghp_x"),
        ("glpat-x", "registry.gitlab.com", "token", "glpat-x"),
        ("x", "public.ecr.aws", "AWS", "x"),
        ("x", "1.dkr.ecr.eu-west-1.amazonaws.com", "AWS", "x"),
        ("ya29.x", "europe-docker.pkg.dev", "oauth2accesstoken", "ya29.x"),
        ("ya29.x", "eu.gcr.io", "oauth2accesstoken", "ya29.x"),
        ('{"type": "service_account"}', "eu.gcr.io", "_json_key", '{"type": "service_account"}'),
        ("x", "quay.io", "$oauthtoken", "x"),
        ("x", "team.azurecr.io", "00000000-0000-0000-0000-000000000000", "x"),
        ("x", "notgcr.io.example:5000", "token", "x"),
        ("dckr_pat_x", "docker.io", "team", "dckr_pat_x"),
        ("me:dckr_pat_x", "docker.io", "me", "dckr_pat_x"),
    ],
)
def test_secret_is_parsed_into_the_user_and_password_for_its_registry(
    secret: str, registry: str, user: str, password: str
) -> None:
    login = parse_registry_login(secret, ImageRef.parse(f"{registry}/team/web"))
    assert login is not None
    assert (login.user, login.password) == (user, password)
    assert password not in repr(login)


@pytest.mark.parametrize("secret", [None, "", "\n"])
def test_empty_secret_gives_no_login(secret: str | None) -> None:
    assert parse_registry_login(secret, ImageRef.parse("r.example/web")) is None


@pytest.mark.parametrize(
    ("auth", "challenges"),
    [
        ("basic", ('Basic realm="x"',)),
        ("basic", ("Negotiate", "basic Realm=x")),
        ("basic", ('Negotiate, Basic realm="x"',)),
        ("basic", ('Bearer realm="x"', 'Basic realm="x"')),
        ("basic", ('Bearer realm="http://192.0.2.1/token", Basic realm="x"',)),
        ("bearer", (BEARER_CHALLENGE,)),
        ("bearer", ('Basic realm="x"', BEARER_CHALLENGE)),
        ("bearer", (BEARER_CHALLENGE, "Basic")),
        ("bearer", ('Negotiate, basic realm="x", ' + BEARER_CHALLENGE,)),
        ("bearer", ("bearer REALM={url}/token, service=test",)),
    ],
)
async def test_supported_challenge_is_chosen_among_several(
    image: BuiltTestImage, auth: str, challenges: tuple[str, ...]
) -> None:
    with serve_fake_registry(auth=auth, challenges=challenges) as registry:
        registry.add_image("v1", image)
        assert await resolve_image_digest(f"{registry.host}/web:v1", registry.login) == image.digest
        assert registry.authorizations[0] == ""


@pytest.mark.parametrize("rejection_status", [400, 401, 403])
async def test_token_secret_is_exchanged_before_it_is_tried_as_bearer_token(
    image: BuiltTestImage, rejection_status: int
) -> None:
    """GitHub's registry rejects a raw token with 403, and ECR Public rejects unknown credentials
    with 400.
    """
    with serve_fake_registry(
        auth="bearer", login="token:ghp_x", bad_auth_status=rejection_status
    ) as registry:
        registry.add_image("v1", image)
        assert await resolve_image_digest(f"{registry.host}/web:v1", "ghp_x") == image.digest
        assert "Bearer ghp_x" not in registry.authorizations
        with pytest.raises(ImagePullError, match="said the registry") as raised:
            await resolve_image_digest(f"{registry.host}/web:v1", "ghp_wrong")
        assert raised.value.final


async def test_404_without_challenge_fetches_the_challenge_from_the_api_root(
    image: BuiltTestImage,
) -> None:
    with serve_fake_registry(auth="basic") as registry:
        registry.add_image("v1", image)
        registry.statuses["/manifests/v1"] = [404]
        assert await resolve_image_digest(f"{registry.host}/web:v1", registry.login) == image.digest
        basic_header = "Basic " + base64.b64encode(registry.login.encode()).decode()
        assert registry.authorizations == ["", "", basic_header]


async def test_retry_after_is_honoured(image: BuiltTestImage) -> None:
    with serve_fake_registry(retry_after=["1"]) as registry:
        registry.add_image("v1", image)
        assert await resolve_image_digest(f"{registry.host}/web:v1", None) == image.digest
        assert len(registry.log) == 2


async def test_retry_after_beyond_the_budget_fails_without_retrying(image: BuiltTestImage) -> None:
    with serve_fake_registry(retry_after=["Fri, 31 Dec 2100 23:59:59 GMT", "3600"]) as registry:
        registry.add_image("v1", image)
        for _ in range(2):
            with pytest.raises(ImagePullError, match=r"too many requests .* retry after") as raised:
                await resolve_image_digest(f"{registry.host}/web:v1", None)
            assert not raised.value.final
            assert raised.value.wait_s >= 3600
        assert len(registry.log) == 2


async def test_redirect_to_blob_store_gets_no_credentials(
    client: ContainerdClient, image: BuiltTestImage
) -> None:
    """An object store rejects a signed URL if the request also carries the registry's token."""
    with (
        serve_fake_registry() as store,
        serve_fake_registry(auth="basic", blob_store_url=store.url) as registry,
    ):
        registry.add_image("v1", image)
        store.add_image("v1", image)
        await pull.pull_image(
            client, f"{registry.host}/web:v1", None, registry.login, ignore_progress
        )
        assert len(store.log) == len(image.blobs)
        assert set(store.authorizations) == {""}


async def test_expired_blob_store_redirect_is_retried(
    client: ContainerdClient, image: BuiltTestImage
) -> None:
    with serve_fake_registry() as store, serve_fake_registry(blob_store_url=store.url) as registry:
        registry.add_image("v1", image)
        store.add_image("v1", image)
        config = next(digest for digest in image.blobs)
        store.statuses[config] = [403, 401]
        await pull.pull_image(client, f"{registry.host}/web:v1", None, "a:b", ignore_progress)
        assert set(store.authorizations) == {""}
