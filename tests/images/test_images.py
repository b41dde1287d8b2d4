"""The test images are reproducible, and the test server behaves as configured."""

import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import httpx
import pytest

from tests.images import compile as compiling
from tests.images.build import DEMO_NAMES, DEMO_TAGS, publish_demo_images, server_image
from tests.images.registry import PASSWORD, USER, local_registry
from tests.support.fault_points import TEST_EVERY_POINT
from tests.support.ports import free_port

TIMEOUT_S = 30.0
COMPILERS = (
    [compiling.compile_with_tcc, compiling.compile_with_gcc]
    if TEST_EVERY_POINT
    else [compiling.compile_server]
)


@pytest.fixture(scope="module", params=COMPILERS)
def program(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The test server executable. `make soak` builds it with each of the two compilers."""
    try:
        code = request.param()
    except (OSError, subprocess.SubprocessError) as error:
        pytest.skip(f"{request.param.__name__}: {error}")
    path = tmp_path_factory.mktemp("server") / "server"
    path.write_bytes(code)
    path.chmod(0o755)
    return path


@contextmanager
def run_server(program: Path, **env: str) -> Iterator[tuple[subprocess.Popen[str], httpx.Client]]:
    port = free_port()
    settings = {"PORT": str(port), "VERSION": "v1", "MILL_SERVICE": "web", "MILL_ALLOC": "web-1"}
    process = subprocess.Popen(
        [program], env=settings | env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    url = f"http://127.0.0.1:{port}"
    with httpx.Client(base_url=url, trust_env=False, verify=False, timeout=TIMEOUT_S) as client:
        try:
            yield process, client
        finally:
            process.kill()
            process.communicate()


def wait_for_first_response(client: httpx.Client) -> httpx.Response:
    """Poll a server that has just started, and return its first response."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return client.get("/health")
        except httpx.ConnectError:
            if time.monotonic() > deadline:
                raise TimeoutError("the server does not listen") from None


def test_server_responds_to_probes_and_identifies_itself(program: Path) -> None:
    with run_server(program) as (process, client):
        assert wait_for_first_response(client).status_code == 200
        assert client.get("/healthz").status_code == 200
        assert client.get("/any").text == "service=web version=v1 alloc=web-1\n"
        assert client.post("/work", content=b"x" * 20_000).text.startswith("service=web")
        assert client.post("/", content=iter([b"chunk", b"ed"])).status_code == 200
        assert client.head("/").text == ""
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_S) == 0
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.read().count("\n") == 1
        assert process.stderr.read().count("\n") == 1


def test_many_requests_share_one_connection(program: Path) -> None:
    with run_server(program) as (_, client):
        wait_for_first_response(client)
        with closing(socket.create_connection((client.base_url.host, client.base_url.port))) as raw:
            raw.settimeout(TIMEOUT_S)
            raw.sendall(b"GET /a HTTP/1.1\r\nHost: x\r\n\r\nGET /b HTTP/1.1\r\nHost: x\r\n\r\n")
            received = b""
            while received.count(b"service=web") < 2:
                received += raw.recv(4096)
    assert received.count(b"HTTP/1.1 200 OK") == 2
    assert b"keep-alive" in received


def test_in_flight_request_completes_after_sigterm(program: Path) -> None:
    with run_server(program) as (process, client):
        wait_for_first_response(client)
        with closing(socket.create_connection((client.base_url.host, client.base_url.port))) as raw:
            raw.settimeout(TIMEOUT_S)
            raw.sendall(b"GET /work HTTP/1.1\r\nHost: x\r\n\r\n")
            process.send_signal(signal.SIGTERM)
            response = raw.recv(4096)
        assert response.startswith(b"HTTP/1.1 200 OK")
        assert process.wait(TIMEOUT_S) == 0


def test_environment_configures_server_failure_delay_and_exit(program: Path) -> None:
    with run_server(program, FAIL_HEALTH="1", LOG_LINES="4") as (process, client):
        assert wait_for_first_response(client).status_code == 500
        assert client.get("/").status_code == 200
        process.kill()
        out, err = process.communicate()
        assert [line for line in out.splitlines() if "line" in line] == ["line 1", "line 3"]
        assert [line for line in err.splitlines() if "line" in line] == ["line 2", "line 4"]
    with run_server(program, EXIT_AFTER_MS="1", EXIT_CODE="7") as (process, _):
        assert process.wait(TIMEOUT_S) == 7
    with run_server(program, READY_AFTER_MS="300000") as (process, client):
        assert process.stdout is not None
        assert "serving" in process.stdout.readline()
        with pytest.raises(httpx.ConnectError):
            client.get("/health")


def test_exit_read_and_get_modes_return_expected_results(program: Path, tmp_path: Path) -> None:
    assert subprocess.run([program, "exit", "9"], check=False).returncode == 9
    file = tmp_path / "file"
    file.write_text("text")
    read = subprocess.run([program, "read", file], check=True, capture_output=True)
    assert read.stdout == b"text"
    with run_server(program, FAIL_HEALTH="1") as (_, client):
        wait_for_first_response(client)
        port = str(client.base_url.port)
        codes = [
            subprocess.run([program, "get", port, path], check=False).returncode
            for path in ("/", "/health")
        ]
    assert codes == [0, 1]


def test_images_are_reproducible_and_share_base_layer() -> None:
    first, rebuilt, other = server_image("v1"), server_image("v1"), server_image("v2")
    assert first == rebuilt
    assert first.digest != other.digest
    assert len(first.blobs.keys() & other.blobs.keys()) == 1


@pytest.mark.slow
def test_demo_images_are_published_by_tag(tmp_path: Path) -> None:
    client = httpx.Client(trust_env=False, verify=False)
    with client, local_registry(tmp_path) as url:
        published = publish_demo_images(url)
        assert published == publish_demo_images(url)
        assert set(published) == {f"{name}:{tag}" for name in DEMO_NAMES for tag in DEMO_TAGS}
        assert len(set(published.values())) == len(published)
        for name_and_tag, digest in published.items():
            name, tag = name_and_tag.split(":")
            headers = {"Accept": "application/vnd.oci.image.manifest.v1+json"}
            response = client.head(f"{url}/v2/{name}/manifests/{tag}", headers=headers)
            assert response.headers["Docker-Content-Digest"] == digest
    with pytest.raises(httpx.ConnectError):
        httpx.get(url, trust_env=False, verify=False)


def test_password_protected_registry_requires_credentials(tmp_path: Path) -> None:
    client = httpx.Client(trust_env=False, verify=False)
    with client, local_registry(tmp_path, password=True) as url:
        assert client.get(f"{url}/v2/").status_code == 401
        assert client.get(f"{url}/v2/", auth=(USER, PASSWORD)).status_code == 200
