"""Convert a `registry_auth` secret into a user and password. Pure.

A token without a user is the password for a user name that depends on the registry.
"""

from __future__ import annotations

import base64
import re

import msgspec

from reconciler.oci.image import DOCKER_HUB, ImageRef

_AWS_TOKEN_USER = "AWS"  # noqa: S105
_GOOGLE_TOKEN_USER = "oauth2accesstoken"  # noqa: S105
_AZURE_TOKEN_USER = "00000000-0000-0000-0000-000000000000"  # noqa: S105
_TOKEN_USERS_BY_HOST = (
    (r"(.+\.)?(amazonaws\.com(\.cn)?|ecr\.aws)", _AWS_TOKEN_USER),
    (r"(.+\.)?gcr\.io|.+\.pkg\.dev", _GOOGLE_TOKEN_USER),
    (r"quay\.io|nvcr\.io", "$oauthtoken"),
    (r".+\.azurecr\.(io|cn|us)", _AZURE_TOKEN_USER),
)
_DEFAULT_TOKEN_USER = "token"  # noqa: S105
"""GitHub, GitLab, Gitea and Forgejo check only the token and ignore the user name, except for
GitLab's deploy tokens.
"""

_GOOGLE_KEY_USER = "_json_key"


class RegistryLogin(msgspec.Struct, frozen=True):
    """Registry credentials, for HTTP Basic authentication or a token exchange.

    `raw_token` is the secret itself if it names no user, because the registry may accept it
    directly as a bearer token.
    """

    user: str
    password: str
    raw_token: str = ""

    @property
    def basic_auth_header(self) -> str:
        """Return the Authorization header for HTTP Basic authentication (RFC 7617)."""
        return "Basic " + base64.b64encode(f"{self.user}:{self.password}".encode()).decode()

    def __repr__(self) -> str:
        return "Login(***)"


def parse_registry_login(secret: str | None, ref: ImageRef) -> RegistryLogin | None:
    """Parse a secret that is `user:password`, a token, or a Google service account's JSON key.
    Return None if it is empty.
    """
    text = (secret or "").strip("\r\n")  # keep spaces, which may be part of a password
    if not text.strip():
        return None
    if text.lstrip().startswith("{"):
        return RegistryLogin(_GOOGLE_KEY_USER, text)
    user, colon, password = text.partition(":")
    if colon:
        return RegistryLogin(user, password)
    text = text.strip()
    if ref.registry == DOCKER_HUB:
        # Docker Hub needs the token's owner: the account or organisation in the image's name.
        return RegistryLogin(ref.repository.partition("/")[0], text, raw_token=text)
    host = ref.registry.partition(":")[0].lower()
    token_user = next(
        (name for hosts, name in _TOKEN_USERS_BY_HOST if re.fullmatch(hosts, host)),
        _DEFAULT_TOKEN_USER,
    )
    return RegistryLogin(token_user, text, raw_token=text)


_EXPIRY_BY_USER = {
    _AWS_TOKEN_USER: "an ECR token, which expires after 12 hours; store an AWS access key as "
    "KEY_ID:SECRET_KEY instead",
    _GOOGLE_TOKEN_USER: "a Google access token, which usually expires after an hour; store the "
    "JSON key of a service account instead",
    _AZURE_TOKEN_USER: "an Azure access token, which expires after 3 hours; store the ID:PASSWORD "
    "of a service principal instead",
    "gitlab-ci-token": "a GitLab job token, which expires with its job; store the USER:TOKEN of a "
    "deploy token instead",
}
_EXPIRY_BY_PASSWORD_PREFIX = {
    "glcbt-": _EXPIRY_BY_USER["gitlab-ci-token"],
    "ghs_": "a token of a GitHub workflow or app, which expires within hours; store a personal "
    "access token with the scope read:packages instead",
}


def describe_login_expiry(login: RegistryLogin | None) -> str:
    """Describe a login that expires within hours and its lasting alternative, or return ""."""
    if login is None:
        return ""
    for prefix, description in _EXPIRY_BY_PASSWORD_PREFIX.items():
        if login.password.startswith(prefix):
            return description
    return _EXPIRY_BY_USER.get(login.user, "")


def hint_for_rejected_login(login: RegistryLogin) -> str:
    """Return what to do after a registry has rejected `login`."""
    if expiry := describe_login_expiry(login):
        return f"the `registry_auth` secret holds {expiry}"
    if login.raw_token.startswith("gldt-"):
        return (
            "the `registry_auth` secret is a GitLab deploy token without its user name; set it to "
            "USER:TOKEN, such as gitlab+deploy-token-12:TOKEN"
        )
    return (
        "update the `registry_auth` secret: its credentials were rejected or cannot read this image"
    )
