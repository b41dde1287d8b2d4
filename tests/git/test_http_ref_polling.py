"""Polling a git repository over HTTP reuses connections, but never returns outdated refs."""

import shutil
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from dulwich.client import HTTPUnauthorized
from dulwich.errors import GitProtocolError, NotGitRepository
from dulwich.protocol import pkt_line

from reconciler.git.reader.dulwich_clients import RefListTooLargeError
from reconciler.git.reader.http_ref_polling import HttpRefPoller
from reconciler.git.reader.reader_messages import GitTarget
from reconciler.git.reader.remote_fetch import create_http_client, describe_git_error
from reconciler.git.repository_url import GitCredentials, parse_location
from tests.git.git_fixtures import GitWorkTree, git


@pytest.fixture
def ref_poller():
    return HttpRefPoller(create_http_client)


def read_ref(ref_poller, url, name=b"refs/heads/main", credentials=None):
    query = GitTarget(location=parse_location(url), branch="main", credentials=credentials)
    return ref_poller.list_refs(query, [b"refs/"])[name].decode()


@pytest.mark.parametrize(("only_v0", "requests"), [(False, 4), (True, 3)])
def test_polls_share_a_connection_and_see_each_commit(
    ref_poller, repository, server, only_v0, requests
):
    server.keep_alive, server.only_v0 = True, only_v0
    for number in range(3):
        sha = repository.commit({"file": str(number)})
        assert read_ref(ref_poller, server.url(repository)) == sha
    assert (server.connection_count, len(server.requests)) == (1, requests)


def test_expired_connection_is_not_reused(repository, server):
    ref_poller, server.keep_alive = HttpRefPoller(create_http_client, max_connection_age_s=0), True
    sha = repository.commit({"file": "1"})
    assert [read_ref(ref_poller, server.url(repository)) for _ in range(2)] == [sha, sha]
    assert server.connection_count == 2


@pytest.mark.parametrize("change", ["closes the connection", "drops v2", "changes the hash"])
def test_poll_succeeds_when_the_server_changes(ref_poller, repository, server, change):
    server.keep_alive = True
    repository.commit({"file": "1"})
    read_ref(ref_poller, server.url(repository))
    server.dropped_requests = int(change == "closes the connection")
    server.only_v0 = change == "drops v2"
    if change == "changes the hash":
        shutil.rmtree(repository.directory)
        repository = GitWorkTree(repository.directory, "sha256")
    sha = repository.commit({"file": "2"})
    assert read_ref(ref_poller, server.url(repository)) == sha


def test_each_poll_follows_the_current_redirect(ref_poller, server, tmp_path):
    commits = {name: GitWorkTree(tmp_path / name).commit({"file": name}) for name in "abc"}
    for name in "bcabc":
        server.redirects = {} if name == "a" else {"a": name}
        assert read_ref(ref_poller, server.url_for_directory("a")) == commits[name]


def test_deleted_repository_is_an_error_and_is_not_requested_twice(ref_poller, repository, server):
    repository.commit({"file": "1"})
    read_ref(ref_poller, server.url(repository))
    shutil.rmtree(repository.directory)
    for _ in range(2):
        server.requests.clear()
        with pytest.raises(NotGitRepository):
            read_ref(ref_poller, server.url(repository))
    assert len(server.requests) == 1


@pytest.mark.parametrize("other", [None, GitCredentials("ada", "wrong")])
def test_source_does_not_get_the_credentials_of_another(
    ref_poller, repository, private_server, other
):
    sha, url = repository.commit({"file": "1"}), private_server.url(repository)
    assert read_ref(ref_poller, url, credentials=GitCredentials("ada", "s3cret")) == sha
    with pytest.raises(HTTPUnauthorized):
        read_ref(ref_poller, url, credentials=other)


def test_every_poll_returns_the_commit_of_an_annotated_tag(ref_poller, repository, server):
    sha = repository.commit({"file": "1"})
    git(repository.directory, "tag", "-a", "-m", "release", "v1")
    for _ in range(2):
        assert read_ref(ref_poller, server.url(repository), b"refs/tags/v1^{}") == sha


class FaultyHandler(BaseHTTPRequestHandler):
    """Offers protocol v2, and then redirects to `server.location`, or else lists refs for ever."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "application/x-git-upload-pack-advertisement")
        self.end_headers()
        self.wfile.write(pkt_line(b"version 2\n") + pkt_line(b"ls-refs\n") + pkt_line(None))

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(307 if self.server.location else 200)
        self.send_header("Location", self.server.location)
        self.send_header("Content-Type", "application/x-git-upload-pack-result")
        self.end_headers()
        with suppress(OSError):
            while not self.server.location:
                self.wfile.write(pkt_line(b"a" * 40 + b" refs/heads/" + b"b" * 60_000))

    def log_message(self, *_):
        pass


@pytest.fixture
def faulty_server():
    with ThreadingHTTPServer(("127.0.0.1", 0), FaultyHandler) as server:
        server.location, server.url = "", f"http://127.0.0.1:{server.server_port}/app.git"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def test_redirect_of_a_post_is_not_followed(ref_poller, repository, server, faulty_server):
    repository.commit({"file": "1"})
    faulty_server.location = f"{server.url(repository)}/git-upload-pack"
    with pytest.raises(GitProtocolError, match="307"):
        read_ref(ref_poller, faulty_server.url)
    assert not server.requests


@pytest.mark.slow
def test_endless_list_of_refs_ends_at_the_limit(ref_poller, faulty_server):
    query = GitTarget(location=parse_location(faulty_server.url), branch="main")
    with pytest.raises(RefListTooLargeError) as raised:
        ref_poller.list_refs(query, [b"refs/"])
    assert "list of refs that exceeds the limit of 64 MiB" in describe_git_error(
        raised.value, query
    )
    with pytest.raises(RefListTooLargeError):
        create_http_client(query).get_refs(b"/app.git")
