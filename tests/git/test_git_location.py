"""Validation of a source's URL, branch, path and credentials, and its error messages."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.errors import Unprocessable
from reconciler.git.repository_url import (
    GitLocation,
    InvalidGitCredentialsError,
    InvalidGitLocationError,
    is_loopback,
    parse_credentials,
    parse_location,
    split_manifest_path,
    validate_branch_name,
)


@pytest.mark.parametrize(
    ("url", "location"),
    [
        (
            "https://git.example.com/team/app.git",
            GitLocation("http", "https://git.example.com", "/team/app.git"),
        ),
        (
            "HTTPS://Git.Example.com:8443/app",
            GitLocation("http", "https://git.example.com:8443", "/app"),
        ),
        ("http://127.0.0.1:3000/app.git", GitLocation("http", "http://127.0.0.1:3000", "/app.git")),
        ("http://[::1]:3000/app.git", GitLocation("http", "http://[::1]:3000", "/app.git")),
        (
            "https://h.example//elsewhere.example/x",
            GitLocation("http", "https://h.example", "/elsewhere.example/x"),
        ),
        ("file:///srv/git/my%20app", GitLocation("local", "", "/srv/git/my app")),
        ("file://localhost/srv/app", GitLocation("local", "", "/srv/app")),
        ("/srv/git/app.git", GitLocation("local", "", "/srv/git/app.git")),
    ],
)
def test_http_and_local_urls_are_parsed(url: str, location: GitLocation) -> None:
    assert parse_location(url) == location


@pytest.mark.parametrize(
    "url",
    [
        "",
        "ext::sh -c touch% /tmp/pwned",
        "ext::x",
        "ftp://h/app",
        "ftps://h/app",
        "git://h/app",
        "--upload-pack=touch",
        "-x",
        "-/srv",
        "app",
        "./app",
        "../app",
        "~/app",
        "C:\\app",
        "file:",
        "file://host/app",
        "file://app",
        "file:///a?x",
        "https://",
        "https:///app",
        "https://h",
        "https://h/",
        "https://h:0/a",
        "https://h:99999/a",
        "https://h:x/a",
        "https://-h/a",
        "https://h_/a",
        "https://[::1/a",
        "https://[zz]/a",
        "https://h/a?b=c",
        "https://h/a#f",
        "https://h/a b",
        "https://h\\x/a",
        "https://h/a\n",
        "https://h/a\0",
        "/srv/\0",
        "/srv/a\nb",
        "javascript:alert(1)",
        "data:,x",
        "https://h/" + "a" * 2100,
        "file:///srv/%00",
    ],
)
def test_unsupported_or_malformed_url_is_rejected(url: str) -> None:
    with pytest.raises(InvalidGitLocationError):
        parse_location(url)


@pytest.mark.parametrize(
    ("url", "origin", "path", "known_hosts_name"),
    [
        ("ssh://ada@example.com/app.git", "ssh://ada@example.com", "/app.git", "example.com"),
        ("ssh://example.com:2222/app", "ssh://git@example.com:2222", "/app", "[example.com]:2222"),
        ("git+ssh://h/app", "ssh://git@h", "/app", "h"),
        ("git@example.com:team/app.git", "ssh://git@example.com", "team/app.git", "example.com"),
        ("ada@10.0.0.1:app", "ssh://ada@10.0.0.1", "app", "10.0.0.1"),
    ],
)
def test_ssh_and_scp_style_urls_are_parsed(
    url: str, origin: str, path: str, known_hosts_name: str
) -> None:
    location = parse_location(url)
    assert location == GitLocation("ssh", origin, path)
    assert (location.known_hosts_name, location.is_encrypted) == (known_hosts_name, True)


@pytest.mark.parametrize(
    "url",
    [
        "-oProxyCommand=x@h:a",
        "ssh://-oProxyCommand=x/app",
        "ssh://a b@h/x",
        "git@-h:x",
        "git@h:-x",
        "ssh://h",
        "ssh://h:0/x",
        "git@h:",
        "ssh://h/x?y",
        "ada;id@h:x",
        "a@h::x",
    ],
)
def test_ssh_url_cannot_inject_option_or_command(url: str) -> None:
    with pytest.raises(InvalidGitLocationError):
        parse_location(url)


@pytest.mark.parametrize(
    "url",
    [
        "https://ada:s3cret@example.com/app",
        "http://s3cret@127.0.0.1/app",
        "https://a:s3cret@/x",
        "ftp://ada:s3cret@h/app",
        "ssh://ada:s3cret@h/app",
        "file://ada:s3cret@h/app",
        "https://s3cret@dev.azure.com/org/shop/_git/app",
    ],
)
def test_credentials_in_url_are_rejected_and_redacted(url: str) -> None:
    with pytest.raises(InvalidGitLocationError) as raised:
        parse_location(url)
    assert "s3cret" not in f"{raised.value} {raised.value.hint}"


@pytest.mark.slow
@given(st.text(max_size=60) | st.from_regex(r"\A(https?|file|ssh|ext)(://|::?)[^\n]{0,40}\Z"))
def test_arbitrary_url_is_parsed_or_rejected_without_crash(url: str) -> None:
    try:
        location = parse_location(url)
    except InvalidGitLocationError:
        return
    assert location.path.startswith("/")
    assert "@" not in location.origin
    assert location.kind == "local" or location.origin.startswith(("http://", "https://"))


@pytest.mark.parametrize(
    ("url", "loopback"),
    [
        ("http://127.0.0.1/a", True),
        ("http://127.9.9.9:80/a", True),
        ("http://[::1]/a", True),
        ("http://localhost/a", True),
        ("/srv", True),
        ("http://10.0.0.1/a", False),
        ("http://127.0.0.1.example.com/a", False),
        ("http://localhost.example.com/a", False),
    ],
)
def test_loopback_check_rejects_lookalike_host_names(url: str, loopback: bool) -> None:
    assert is_loopback(parse_location(url)) is loopback


@pytest.mark.parametrize(
    ("secret", "host", "user", "password"),
    [
        ("ada:s3:cret\n", "h", "ada", "s3:cret"),
        ("ghp_abc", "github.com", "x-access-token", "ghp_abc"),
        ("ATCTT3x=", "bitbucket.org", "x-token-auth", "ATCTT3x="),
        ("ATATT3x=", "bitbucket.org", "x-bitbucket-api-token-auth", "ATATT3x="),
        ("BBDC-x", "bitbucket.example.com:7990", "x-token-auth", "BBDC-x"),
    ],
)
def test_secret_is_parsed_as_user_and_password_or_token(
    secret: str, host: str, user: str, password: str
) -> None:
    credentials = parse_credentials(secret, parse_location(f"https://{host}/a"))
    assert (credentials.username, credentials.password) == (user, password)
    assert password not in repr(credentials)


@pytest.mark.parametrize(
    "secret", ["", "\n", "ada:", "a\nb:c", "tok\x00en", "-----BEGIN OPENSSH PRIVATE KEY-----\nx"]
)
def test_malformed_credentials_secret_is_rejected(secret: str) -> None:
    with pytest.raises(InvalidGitCredentialsError):
        parse_credentials(secret, parse_location("https://h/a"))


def test_credentials_over_plain_http_are_allowed_only_to_loopback() -> None:
    assert parse_credentials("a:b", parse_location("http://127.0.0.1/a")).username == "a"
    assert parse_credentials("a:b", parse_location("https://h/a")).username == "a"
    with pytest.raises(InvalidGitCredentialsError, match="loopback"):
        parse_credentials("a:b", parse_location("http://10.0.0.1/a"))


@pytest.mark.parametrize("branch", ["main", "HEAD", "team/x-1", "größe", "v1.2", "a@b", "#1"])
def test_valid_branch_name_is_accepted(branch: str) -> None:
    assert validate_branch_name(branch) == branch


@pytest.mark.parametrize(
    "branch",
    [
        "",
        "-x",
        "/x",
        "x/",
        "a..b",
        "a b",
        "a~1",
        "a^",
        "a:b",
        "a?",
        "a*",
        "a[",
        "a\\b",
        "x.lock",
        "x.lock/y",
        "@",
        "a@{1}",
        ".x",
        "a/.x",
        "a//b",
        "x.",
        "a\x7f",
        "a\nb",
        "refs/heads/main",
        "x" * 256,
        "\ud800",
    ],
)
def test_branch_name_that_git_forbids_is_rejected(branch: str) -> None:
    with pytest.raises(InvalidGitLocationError):
        validate_branch_name(branch)


@pytest.mark.parametrize(
    ("path", "parts"),
    [
        ("/", ()),
        ("", ()),
        ("/deploy/prod", ("deploy", "prod")),
        ("deploy//prod/", ("deploy", "prod")),
    ],
)
def test_manifest_path_is_split_into_segments(path: str, parts: tuple[str, ...]) -> None:
    assert split_manifest_path(path) == parts


@pytest.mark.parametrize(
    "path", ["..", "/a/../b", "./a", "/.git", "/a/.GIT/b", "a\\b", "a\nb", "x" * 1025]
)
def test_unsafe_manifest_path_is_rejected(path: str) -> None:
    with pytest.raises(InvalidGitLocationError):
        split_manifest_path(path)


@pytest.mark.slow
@given(st.text(max_size=40))
def test_arbitrary_manifest_path_never_escapes_repository(path: str) -> None:
    with contextlib.suppress(Unprocessable):
        assert not {"..", ".", ""} & set(split_manifest_path(path))


@pytest.mark.parametrize(
    ("url", "user"),
    [
        ("https://org@dev.azure.com/org/shop/_git/app", "org"),
        ("https://ada@bitbucket.org/team/app.git", "x-token-auth"),
        ("https://gitlab+deploy-token-12@gitlab.com/team/app.git", "gitlab+deploy-token-12"),
    ],
)
def test_clone_url_with_public_user_name_is_accepted(url: str, user: str) -> None:
    location = parse_location(url)
    assert "@" not in location.origin
    assert parse_credentials("t0ken", location).username == user


def test_gitlab_deploy_token_without_user_name_is_rejected_with_hint() -> None:
    with pytest.raises(InvalidGitCredentialsError, match="deploy token without its user name"):
        parse_credentials("gldt-abc", parse_location("https://gitlab.com/team/app.git"))
