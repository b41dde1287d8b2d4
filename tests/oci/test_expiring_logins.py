"""Registry logins that expire: ECR access keys, and the hints for short-lived tokens.

The fake follows the ECR API reference. No request leaves the process.
"""

import base64
from datetime import UTC, datetime

import httpx
import pytest

from reconciler.oci.ecr import build_token_request
from reconciler.oci.image import ImageRef
from reconciler.oci.registry_login import RegistryLogin
from reconciler.oci.registry_session import ImagePullError, RegistrySession

ECR = "123456789012.dkr.ecr.eu-west-1.amazonaws.com"
KEY = RegistryLogin("AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY")
SECRET = f"{KEY.user}:{KEY.password}\r\n"


class FakeEcr:
    """A registry and its token API. Only the newest token is valid."""

    def __init__(self):
        self.token = "first"
        self.api_error = ""
        self.registry_logins = []

    def __call__(self, request):
        login = base64.b64encode(f"AWS:{self.token}".encode()).decode()
        if request.url.host == "api.ecr.eu-west-1.amazonaws.com":
            if self.api_error:
                return httpx.Response(400, json={"__type": self.api_error, "message": "no"})
            return httpx.Response(200, json={"authorizationData": [{"authorizationToken": login}]})
        sent = request.headers.get("authorization", "").removeprefix("Basic ")
        if not sent:
            return httpx.Response(401, headers={"www-authenticate": 'Basic realm="ecr"'})
        self.registry_logins.append(base64.b64decode(sent).decode())
        return httpx.Response(200 if sent == login else 403)


async def request_manifest(server, secret, registry=ECR):
    image = f"{registry}/shop:v1"
    reference = ImageRef.parse(image)
    session = RegistrySession(image, reference, secret, 0)
    await session.close()
    session._http = httpx.AsyncClient(
        base_url=reference.base_url, transport=httpx.MockTransport(server)
    )
    try:
        async with session.open_authenticated_request("HEAD", "manifests/v1", {}) as response:
            return response.status_code
    finally:
        await session.close()


def test_token_request_has_the_signature_that_botocore_computes():
    request = build_token_request(KEY, ECR, datetime(2026, 12, 27, 10, 37, 16, tzinfo=UTC))
    assert request.url == "https://api.ecr.eu-west-1.amazonaws.com/"
    assert request.headers["authorization"] == (
        "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20261227/eu-west-1/ecr/aws4_request, "
        "SignedHeaders=content-type;host;x-amz-date;x-amz-target, "
        "Signature=eeff54f479d38f070ea4e25e4782f084aac4ee7f83c4a486a2a1b041878d27be"
    )


async def test_access_key_still_works_after_a_token_has_expired():
    server = FakeEcr()
    assert await request_manifest(server, SECRET) == 200
    server.token = "second"
    assert await request_manifest(server, SECRET) == 200
    assert server.registry_logins == ["AWS:first", "AWS:second"]


@pytest.mark.parametrize(
    ("error", "is_final"), [("UnrecognizedClientException", True), ("ThrottlingException", False)]
)
async def test_refused_token_request_names_the_cause(error, is_final):
    server = FakeEcr()
    server.api_error = error
    with pytest.raises(ImagePullError, match=error) as caught:
        await request_manifest(server, SECRET)
    assert caught.value.final == is_final
    assert server.registry_logins == []


@pytest.mark.parametrize(
    ("registry", "secret", "hint"),
    [
        (ECR, "stale", "expires after 12 hours"),
        (ECR, "AWS:stale", "expires after 12 hours"),
        ("europe-docker.pkg.dev", "ya29.stale", "JSON key"),
        ("shop.azurecr.io", "stale", "service principal"),
        ("ghcr.io", "me:ghs_stale", "read:packages"),
        ("registry.gitlab.com", "gitlab-ci-token:stale", "deploy token"),
        ("registry.gitlab.com", "gldt-abc", "without its user name"),
        ("ghcr.io", "ghp_wrong", "update the `registry_auth` secret"),
    ],
)
async def test_rejected_login_says_what_to_store_instead(registry, secret, hint):
    with pytest.raises(ImagePullError) as caught:
        await request_manifest(FakeEcr(), secret, registry)
    assert hint in caught.value.hint
