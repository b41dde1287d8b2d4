"""Commands that are refused before they contact a cluster or change a file."""

from __future__ import annotations

import fcntl
import hashlib
import os
import socket
from pathlib import Path

import httpx
import pytest

from reconciler.api.token_formats import LoginCode, format_login_code, parse_join_token
from reconciler.cli.contexts import ClusterContext, save_and_select_context
from reconciler.dev.cluster import DevCluster, DevClusterOptions
from reconciler.errors import Conflict, Malformed
from reconciler.machine.installation import REQUIRED_PROGRAM_PACKAGES
from tests.cli.conftest import CliRunner
from tests.cli.image_archives import LAYERS, write_docker_archive

FILES = {"compose.yaml": "services: {}", "app.mill": ""}


def assert_refused(mill: CliRunner, line: str, message: str, stdin: bytes = b"") -> None:
    for name, text in FILES.items():
        mill.write(name, text)
    with socket.socket() as closed:  # a command that is not refused must reach no real cluster
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        mill.monkeypatch.setenv("MILL_ADDRESS", address)
        mill.monkeypatch.setenv("MILL_TOKEN", "t0ken")
        result = mill(*line.replace("ADDRESS", address).split(), stdin=stdin)
    assert result.code != 0
    assert message in result.err
    assert {path.name: path.read_text() for path in Path().iterdir()} == FILES


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("rollback web --reason urgent", "--reason requires --hold"),
        ("validate compose.yaml", "compose.yaml is not a .mill file"),
        ("validate --var level", "invalid --var value 'level'"),
        ("git wait app --commit=", "expected 4 to 64 hexadecimal digits"),
        ("git wait app --commit abcd --timeout soon", "--timeout must be a duration"),
        (
            "git set app --privileged --no-privileged",
            "cannot be combined with --privileged",
        ),
        ("git approve app --commit=", "--commit is empty"),
        ("git approve app --off --dry-run", "--off cannot be combined with --dry-run"),
        ("git gate app --off --approval", "--off cannot be combined with other options"),
        ("git gate app --after staging --no-after", "cannot be combined with --no-after"),
        ("git gate app --after=", "--after is empty"),
        ("git gate app --approvers ada,", "--approvers contains an empty name"),
        ("git set app", "expected at least one option"),
        ("git set app --var a=1 --unset-var a", "both --var and --unset-var"),
        ("import --project Shop", "--project takes at most 40"),
        ("volume forget data", "--lost is required"),
        ("volume store /srv/backups --unset", "cannot be combined with a location"),
        ("restore --from /srv/b --key-file - --password-file -", "only one of --key-file"),
        ("backup app.mill/copy", "cannot write app.mill/copy"),
        ("cluster plan missing.mill", "cannot read missing.mill"),
        ("cp app.mill compose.yaml", "exactly one of the two paths"),
        ("cp missing web:/tmp", "local path missing not found"),
        ("exec -e LEVEL web", "invalid -e value"),
        ("run --env LEVEL report", "invalid --env value"),
        ("run --entrypoint ' report", "no closing quotation"),
        ("tasks report --reason late", "--reason requires --pause"),
        ("logs web --status 500", "--status requires --access"),
        ("token create --join --name ada", "--name cannot be combined with --join"),
        ("token create --role deploy --project=", "expected a name"),
        ("git add app --require-signed missing", "cannot read missing"),
        ("git remote", "not a git repository"),
        ("ui set", "nothing to set"),
        ("init --data node --cidr none --drill", "--drill requires --restore"),
        ("join ADDRESS --data node --wait soon", "--wait must be a duration"),
    ],
)
def test_refused_command_keeps_the_files(offline: CliRunner, line: str, message: str) -> None:
    assert_refused(offline, line, message)


@pytest.mark.skipif(os.geteuid() != 0, reason="mill dev needs root")
@pytest.mark.programs(*REQUIRED_PROGRAM_PACKAGES)
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--volumes", "--volumes requires --reset"),
        ("--repo . --watch .", "mutually exclusive"),
        ("--repo .", "is not a git repository"),
        ("--memory lots", "invalid --memory value"),
        ("--memory 0", "--memory cannot be 0"),
        ("--base-port 65535", "is not in the range"),
        ("--reset --data .", "is not a data directory of mill dev"),
    ],
)
def test_refused_dev_command_keeps_the_files(
    offline: CliRunner, options: str, message: str
) -> None:
    assert_refused(offline, f"dev {options}", message)


@pytest.mark.skipif(os.geteuid() != 0, reason="a node needs root")
@pytest.mark.programs(*REQUIRED_PROGRAM_PACKAGES)
def test_agent_does_not_both_recover_and_rejoin(offline: CliRunner) -> None:
    assert_refused(offline, "agent --data node --recover --rejoin", "mutually exclusive")


@pytest.mark.parametrize(
    ("line", "content", "count", "message"),
    [
        ("secret set key", b"\x80", 1, "not valid UTF-8"),
        ("secret set key", b"\x00\x9f\x41\x80", 1, "not valid UTF-8"),
        ("secret set key", b"a", (2 << 20) + 1, "exceeds the limit of 2 MiB"),
        ("backup copy --passphrase-file ../input", b"\x80", 20, "not valid UTF-8"),
        ("backup copy --passphrase-file ../input", b"a", 4097, "exceeds the limit"),
        ("certificates set https://ADDRESS --ca-file ../input", b"\x80", 1, "not valid UTF-8"),
        ("certificates set https://ADDRESS --ca-file ../input", b"a", 65537, "limit of 64 KiB"),
        ("cluster plan -", b"\x80", 1, "not valid UTF-8"),
        ("cluster plan -", b"a", 1 << 20, "exceeds the limit"),
        ("import ../input", b"\x80", 1, "not valid UTF-8"),
        ("import ../input", b"#", (1 << 20) + 1, "limit of 1,048,576 characters"),
        (
            "import ../input",
            b"services: {a: {extends: {file: b, service: a}}}",
            1,
            "referenced by `extends`, not found",
        ),
    ],
)
def test_unusable_input_is_refused(
    offline: CliRunner, line: str, content: bytes, count: int, message: str
) -> None:
    Path("../input").write_bytes(content * count)
    assert_refused(offline, line, message, stdin=content * count)


@pytest.mark.parametrize(
    ("content", "count", "message"),
    [
        ("[]", 1, "contains no image"),
        ("[", 1, "cannot parse manifest.json"),
        (" ", (4 << 20) + 1, "exceeds the limit of 4 MiB"),
    ],
)
def test_saved_image_with_an_unusable_manifest_is_not_pushed(
    offline: CliRunner, content: str, count: int, message: str
) -> None:
    Path("../image").mkdir()
    Path("../image/manifest.json").write_text(content * count)
    assert_refused(offline, "push ../image web:v1", message)


def test_unusable_code_with_a_valid_checksum_is_refused(offline: CliRunner) -> None:
    undecodable = "aaaa." + hashlib.sha256(b"aaaa").hexdigest()[:8]
    for code, message in (
        (f"mill-login.{undecodable}", "cannot decode the login code"),
        (format_login_code(LoginCode("shop", (), "t0ken")), "lacks required fields"),
        (format_login_code(LoginCode("shop", ("127.0.0.1:0",), "")), "has no context shop"),
    ):
        assert_refused(offline, f"login {code}", message)
    assert not list(Path.home().iterdir())
    with pytest.raises(Malformed, match="cannot decode the join token"):
        parse_join_token(f"mill-join.{undecodable}")


async def test_data_of_a_running_dev_cluster_is_not_used_again(tmp_path: Path) -> None:
    with (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        second = DevCluster(DevClusterOptions(nodes=1, data=tmp_path), print)
        with pytest.raises(Conflict, match="mill dev is already running"):
            async with second.start_and_stop_on_exit():
                pass
    assert os.listdir(tmp_path) == ["lock"]


@pytest.mark.parametrize(
    ("user", "line", "message"),
    [
        (1000, "doctor --fix", "cannot change the firewall without root"),
        (0, "doctor --fix", "not a node of the selected cluster"),
        (1000, "images repair", "needs root on a node"),
        (0, "images repair", "needs root on a node"),
    ],
)
def test_repair_needs_root_on_a_node(
    offline: CliRunner, user: int, line: str, message: str
) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        addresses = (f"127.0.0.1:{closed.getsockname()[1]}",)
        save_and_select_context("shop", ClusterContext(addresses, "t0ken", data=os.getcwd()))
        offline.monkeypatch.setattr(os, "geteuid", lambda: user)
        result = offline(*line.split())
    assert result.code != 0
    assert message in result.err


def test_upload_of_a_damaged_layer_is_not_completed(offline: CliRunner) -> None:
    methods = []

    async def respond(_transport: object, request: httpx.Request) -> httpx.Response:
        methods.append(request.method)
        return httpx.Response(
            200, json={"index": 1, "images": []}, headers={"docker-upload-uuid": "a"}
        )

    offline.monkeypatch.setattr(httpx.AsyncHTTPTransport, "handle_async_request", respond)
    write_docker_archive(Path("../web.tar"), ["web:v1"], [b"damaged", LAYERS[1]])
    assert_refused(offline, "push ../web.tar", "does not match the layer digest")
    assert "PUT" not in methods
