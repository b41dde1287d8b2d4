"""Build contexts in commits: their content hashes, and streaming their files."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

import pytest

from reconciler.errors import Unavailable, Unprocessable
from reconciler.git.local_build_context import LocalBuildContext
from reconciler.git.reader.reader_messages import (
    CommitManifests,
    CommitRejected,
    ListBuildContext,
    SendBuildContext,
)
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from reconciler.oci.build_context import LfsPointer
from tests.git.git_fixtures import GitServer, GitWorkTree, git, poll_for_commit, poll_url
from tests.oci.unpack_context import unpack_context

pytestmark = pytest.mark.slow

WEB_MANIFEST = 'service "web" { build { context = "app" } }\n'
FILES = {
    "web.mill": WEB_MANIFEST,
    "app/Dockerfile": "FROM scratch\n",
    "app/src/a.py": "a" * 300_000,
    "app/.dockerignore": "*.md\nDockerfile\n",
    "app/notes.md": "x",
    "other": "x",
}


@pytest.mark.parametrize("kind", ["local", "remote", "folder", "sha256"])
async def test_context_has_same_hash_on_disk_and_in_commit_and_streams_completely(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer, tmp_path: Path, kind: str
) -> None:
    if kind == "sha256":
        repository = GitWorkTree(tmp_path / "newer", "sha256")
    repository.commit(dict(FILES))
    (repository.directory / "app" / "run").write_text("x")
    (repository.directory / "app" / "run").chmod(0o755)
    os.symlink("run", repository.directory / "app" / "link")
    repository.commit_all()
    url = {"remote": server.url(repository), "folder": f"dir://{repository.directory}"}.get(
        kind, str(repository.directory)
    )
    commit = await poll_for_commit(poller, url)
    context_hash = commit.files["app/"].decode()
    on_disk = LocalBuildContext(repository.directory / "app", ["Dockerfile"])
    assert kind == "sha256" or context_hash == on_disk.content_hash

    target = SendBuildContext(
        location=parse_location(url),
        branch="main",
        folder=context_hash,
        commit="" if kind == "folder" else commit.sha,
    )
    listing = await poller.list_build_context(
        ListBuildContext(
            location=target.location, branch="main", folder=context_hash, commit=target.commit
        )
    )
    assert kind == "sha256" or sorted(listing) == on_disk.entries
    stream = b"".join([chunk async for chunk in poller.stream_build_context(target)])
    out_dir = tmp_path / "laid out"
    out_dir.mkdir()
    unpack_context(stream, out_dir, context_hash)
    assert sorted(
        str(path.relative_to(out_dir)) for path in out_dir.rglob("*") if path.name != "src"
    ) == [".dockerignore", "link", "run", "src/a.py"]
    assert (out_dir / "link").read_text() == "x"


async def stream_context(poller: RepositoryPoller, url: str, context_hash: str) -> bytes:
    query = SendBuildContext(location=parse_location(url), folder=context_hash)
    return b"".join([chunk async for chunk in poller.stream_build_context(query)])


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
async def test_emptied_directories_stay_and_an_ignored_dockerfile_does_not(
    poller: RepositoryPoller, tmp_path: Path, object_format: str
) -> None:
    repository = GitWorkTree(tmp_path / "shop", object_format)
    app = repository.directory / "app"
    files = {
        "app/deploy/web.mill": 'service "web" { build { context = ".."; dockerfile = "ci/D" } }',
        "app/ci/D": "FROM scratch\n",
        "app/.dockerignore": ".dockerignore\nci/D\n**/.gitkeep\nvar/cache/*\nlogs\n",
        "app/var/cache/a/b": "",
        "app/logs/.gitkeep": "",
        ".gitignore": "*.pyc\n",
    }
    repository.commit(files)
    earlier_hash = (await poll_for_commit(poller, repository.url)).files["app/"].decode()
    (app / "uploads").mkdir()
    (app / "uploads/.gitkeep").touch()
    for leftover in ("empty", "old"):  # no commit has these
        (app / leftover).mkdir()
    (app / "old/a.pyc").touch()
    on_disk = LocalBuildContext(app, ["ci/D"])
    repository.commit_all()
    context_hash = (await poll_for_commit(poller, repository.url)).files["app/"].decode()
    assert context_hash != earlier_hash
    assert object_format == "sha256" or context_hash == on_disk.content_hash
    out = tmp_path / "out"
    unpack_context(
        await stream_context(poller, repository.url, context_hash), out, context_hash, "ci/D"
    )
    paths = sorted(str(path.relative_to(out)) for path in out.rglob("*"))
    assert paths == ["ci", "uploads", "var", "var/cache"]


async def test_hashes_of_0_13_0_stay_valid(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    """Both literals were computed by 0.13.0, which knew no empty directories."""
    repository.commit(dict(FILES))
    assert (await poll_for_commit(poller, repository.url)).files["app/"] == (
        b"c1388c106ebab485cb8462b0188ef03c509c812e042b833b6f783b894fcffc33"
    )
    repository.commit({"app/.dockerignore": "**/*.md\n", "app/docs/a.md": ""})
    without_directory = "188bf670a663c9fb88dbc0a8c9789d89deca608eebef121d12b1f0dc31880589"
    assert await stream_context(poller, repository.url, without_directory)


@pytest.mark.parametrize(
    ("rules", "message"),
    [("x\n" * 1001, "has 1,001 rules; the limit is 1,000"), ("#" * 300_000, "larger than 256 KiB")],
    ids=["count", "size"],
)
async def test_ignore_file_beyond_its_limits_is_refused(
    poller: RepositoryPoller, repository: GitWorkTree, rules: str, message: str
) -> None:
    repository.commit(FILES | {"app/.dockerignore": rules})
    result = await poll_url(poller, repository.url)
    assert isinstance(result, CommitRejected)
    assert message in result.reason
    with pytest.raises(Unprocessable, match=message):
        LocalBuildContext(repository.directory / "app", ["Dockerfile"])


async def test_remembered_references_follow_the_manifest_and_survive_damage(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    repository.commit(FILES | {"apq/Dockerfile": ""})
    first = await poll_for_commit(poller, repository.url)
    (remembered,) = poller.caches.root.glob("*/results/*")
    remembered.write_bytes(remembered.read_bytes().replace(b"app/", b"apq/"))
    assert await poll_for_commit(poller, repository.url) == first
    repository.commit({"web.mill": WEB_MANIFEST.replace("app", "apq")})
    assert "apq/" in (await poll_for_commit(poller, repository.url)).files


def test_second_work_tree_sends_no_file_that_the_repository_excludes(
    repository: GitWorkTree, tmp_path: Path
) -> None:
    repository.commit({"Dockerfile": ""})
    (repository.directory / ".git/info").mkdir(exist_ok=True)
    (repository.directory / ".git/info/exclude").write_text(".env\n")
    git(repository.directory, "worktree", "add", "-q", str(tmp_path / "second"))
    (tmp_path / "second/.env").write_text("PASSWORD=x")
    context = LocalBuildContext(tmp_path / "second", ["Dockerfile"])
    assert [entry.path for entry in context.entries] == ["Dockerfile"]


def test_local_context_names_untracked_files_also_in_submodules(repository: GitWorkTree) -> None:
    repository.commit(FILES | {"web.Dockerfile": "FROM scratch\n"})
    app = repository.directory / "app"
    GitWorkTree(app / "library").commit({"tracked.py": "x"})
    for name in ("src/draft.sql", "library/draft.py", "../draft.Dockerfile", "src/a.py"):
        (app / name).write_text("x")
    context = LocalBuildContext(app, ["../web.Dockerfile", "../draft.Dockerfile"])
    assert context.find_untracked_paths() == {
        "src/draft.sql",
        "library/draft.py",
        "../draft.Dockerfile",
    }


async def test_changes_outside_context_or_ignored_keep_its_hash(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    hashes = []
    for change in (
        {},
        {"app/notes.md": "y", "other": "y", "web.mill": f"{WEB_MANIFEST}\n"},
        {"app/src/a.py": "b"},
    ):
        repository.commit({**FILES, **change})
        commit = await poll_for_commit(poller, str(repository.directory))
        hashes.append(commit.files["app/"])
    assert hashes[0] == hashes[1] != hashes[2]


@pytest.mark.parametrize(
    ("missing_path", "expected_reason"),
    [
        ("app/Dockerfile", "web.mill:1:25: Dockerfile not found in app/"),
        ("app", "web.mill:1:25: directory app/ not found"),
    ],
)
async def test_missing_dockerfile_or_context_rejects_commit_with_position(
    poller: RepositoryPoller, repository: GitWorkTree, missing_path: str, expected_reason: str
) -> None:
    repository.commit(
        {
            file_name: text
            for file_name, text in FILES.items()
            if not file_name.startswith(missing_path)
        }
    )
    result = await poll_url(poller, str(repository.directory))
    assert isinstance(result, CommitRejected)
    assert result.reason == expected_reason


async def test_streaming_unknown_context_hash_fails(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    repository.commit(dict(FILES))
    target = SendBuildContext(
        location=parse_location(str(repository.directory)), branch="main", folder="0" * 64
    )
    with pytest.raises(Unprocessable, match="no longer in the commit"):
        async for _ in poller.stream_build_context(target):
            pass


async def fetch_build_context(
    poller: RepositoryPoller, url: str, commit: CommitManifests, out_dir: Path
) -> Path:
    """Stream the build context `app/` and unpack it into `out_dir`."""
    context_hash = commit.files["app/"].decode()
    target = SendBuildContext(
        location=parse_location(url), branch="main", folder=context_hash, commit=commit.sha
    )
    out_dir.mkdir()
    unpack_context(
        b"".join([chunk async for chunk in poller.stream_build_context(target)]),
        out_dir,
        context_hash,
    )
    return out_dir


async def test_submodule_files_are_hashed_and_sent_with_context(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer, tmp_path: Path
) -> None:
    library = GitWorkTree(tmp_path / "library")
    library.commit({"src/lib.c": "1", "README": "x"})
    repository.commit(dict(FILES) | {"app/.dockerignore": "**/README\n"})
    git(
        repository.directory,
        "-c",
        "protocol.file.allow=always",
        "submodule",
        "add",
        "-q",
        str(library.directory),
        "app/vendor/lib",
    )
    text = (repository.directory / ".gitmodules").read_text()
    repository.commit({".gitmodules": text.replace(str(library.directory), "../library")})
    url = server.url(repository)
    commit = await poll_for_commit(poller, url)
    assert (
        commit.files["app/"].decode()
        == LocalBuildContext(repository.directory / "app", ["Dockerfile"]).content_hash
    )
    out_dir = await fetch_build_context(poller, url, commit, tmp_path / "laid out")
    assert [path.name for path in (out_dir / "vendor/lib").iterdir()] == ["src"]
    assert (out_dir / "vendor/lib/src/lib.c").read_text() == "1"

    # A relative submodule URL cannot be resolved for a repository on this machine.
    local_result = await poll_url(poller, str(repository.directory))
    assert isinstance(local_result, CommitRejected)
    assert "app/vendor/lib has the relative URL ../library" in local_result.reason


async def test_lfs_file_is_sent_as_content_and_never_as_pointer(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer, tmp_path: Path
) -> None:
    data = b"a large picture" * 1_000
    lfs_pointer = LfsPointer(hashlib.sha256(data).hexdigest(), len(data))
    server.lfs_objects[lfs_pointer.oid] = data
    repository.commit(dict(FILES) | {"app/logo.png": lfs_pointer.text})
    url = server.url(repository)
    commit = await poll_for_commit(poller, url)
    out_dir = await fetch_build_context(poller, url, commit, tmp_path / "laid out")
    assert (out_dir / "logo.png").read_bytes() == data

    repository.commit({"app/logo.png": LfsPointer("1" * 64, 1).text})
    commit = await poll_for_commit(poller, url)
    with pytest.raises(Unavailable, match=r"Git LFS file logo\.png.*Object does not exist"):
        await fetch_build_context(poller, url, commit, tmp_path / "none")
    with pytest.raises(Unprocessable, match=r"logo\.png is a Git LFS pointer"):
        list(LocalBuildContext(repository.directory / "app", ["Dockerfile"]).stream_chunks())


async def test_dockerfile_specific_ignore_file_overrides_dockerignore(
    poller: RepositoryPoller, repository: GitWorkTree, tmp_path: Path
) -> None:
    two_services = WEB_MANIFEST + WEB_MANIFEST.replace('"web"', '"api"').replace(
        '"app" }', '"app"; dockerfile = "api.Dockerfile" }'
    )
    repository.commit(
        {
            "web.mill": two_services,
            "app/Dockerfile": "",
            "app/api.Dockerfile": "",
            "app/web/a": "",
            "app/.dockerignore": "api\n",
            "app/api.Dockerfile.dockerignore": "web\n",
            "app/api/a": "",
            "app/both": "",
        }
    )
    commit = await poll_for_commit(poller, str(repository.directory))
    context_hash = commit.files["app/"].decode()
    target = SendBuildContext(
        location=parse_location(str(repository.directory)), branch="main", folder=context_hash
    )
    data = b"".join([chunk async for chunk in poller.stream_build_context(target)])
    included = {}
    for dockerfile in ("Dockerfile", "api.Dockerfile"):
        unpack_context(data, tmp_path / dockerfile, context_hash, dockerfile)
        included[dockerfile] = {path.name for path in (tmp_path / dockerfile).iterdir()} & {
            "web",
            "api",
            "both",
        }
    assert included == {"Dockerfile": {"web", "both"}, "api.Dockerfile": {"api", "both"}}
