"""The outside world of a story: a git repository, its forge's statuses, and a chat webhook."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, replace
from pathlib import Path

import httpx
import msgspec
from dulwich.index import commit_tree
from dulwich.objects import Blob, Commit
from dulwich.repo import Repo

from reconciler.git.reader.reader_messages import (
    AnyGitQuery,
    BranchHead,
    GitCacheSettings,
    GitQueryResult,
    GitReadLimits,
    ReadHead,
)
from reconciler.git.reader.reader_process import run_query
from reconciler.git.repository_url import GitLocation
from tests.releases.event_loop import EPOCH_S
from tests.releases.runtime import FIRST_KEY, OTHER_KEY, WRONG_KEY

FORGE_PORT = 3000
FORGE_URL = f"http://127.0.0.1:{FORGE_PORT}"
SOPS_FIXTURE_DIR = Path(__file__).parents[1] / "language" / "sops_fixtures"
SOPS_FILES = {
    key: (SOPS_FIXTURE_DIR / f"rotation-{number}.yaml").read_bytes()
    for number, key in enumerate((FIRST_KEY, WRONG_KEY, OTHER_KEY))
}
WATCH_S = 3
_WATCH_SETTING_RE = re.compile(r"^  (watch|standby).*\n", re.MULTILINE)
_query_results: dict[tuple[str, bytes], GitQueryResult] = {}
"""By the branch's head and the query. Most stories begin with the same commits."""

MAIN_MANIFEST = """\
%(project)s
variables {
  env  = "prod"
  mode = "a"
}

secret "api.key" { from = "secrets.${var.env}.yaml" }
"""
WEB_MANIFEST = """
service "web" {
  %(web)s
  port         = 80
  bake         = "100ms"
  watch        = "%(watch)ds"
  standby      = true
  watch_errors = 5
  env {
    MODE    = "${var.mode}"
    API_KEY = "${secret(api.key)}"
  }
  health { command = ["check"]; interval = "1m"; deadline = "2s" }
  route "shop.example.com" { path = "/" }
}
"""
WORKER_MANIFEST = """
service "worker" {
  image = "registry.test/worker:%(worker)s"
  bake  = "100ms"
  watch = false
  health { command = ["check"]; interval = "1m"; deadline = "2s" }
}

task "migrate" {
  image = "registry.test/migrate:%(worker)s"
  run   = "before"
}

task "report" {
  image    = "registry.test/report:%(worker)s"
  schedule = "0 3 1 1 *"
}
"""
BLOG_MANIFEST = """
service "blog" {
  image = "registry.test/blog:v%d"
  watch = false
  bake  = "100ms"
  health { command = ["check"]; interval = "1m"; deadline = "2s" }
}
"""
DATABASE_MANIFEST = """
service "db" {
  image = "registry.test/db:v1"
  bake  = "100ms"
  health { command = ["check"]; interval = "1m"; deadline = "2s" }
  volume "db" {
    path = "/data"
    size = "1Gi"
    backup { schedule = "0 3 * * *" }
  }
}
"""


@dataclass(frozen=True)
class Files:
    """The contents of a commit: two image tags, and the secret of each source.

    If `is_built`, the whole repository is the build context of `web`, but only the file `app` is
    part of its image. `blog` is the version of another source's service, or 0 for none. With
    `has_default_watch`, the shop's manifests have no setting of a watch. With `has_backend`,
    `worker` has a port, and it and `web` call each other.
    """

    web: str = "v1"
    worker: str = "v1"
    prod_key: str = FIRST_KEY
    staging_key: str = FIRST_KEY
    readme: int = 0
    has_database: bool = False
    project: str = ""
    is_built: bool = False
    blog: int = 0
    has_default_watch: bool = False
    has_backend: bool = False

    def render(self) -> dict[str, bytes]:
        if self.blog:
            shop = {f"shop/{name}": data for name, data in replace(self, blog=0).render().items()}
            return shop | {"blog/blog.mill": (BLOG_MANIFEST % self.blog).encode()}
        values = {
            "web": "build { }" if self.is_built else f'image = "registry.test/web:{self.web}"',
            "worker": self.worker,
            "watch": WATCH_S,
            "project": f'project = "{self.project}"' if self.project else "",
        }
        web = WEB_MANIFEST % values
        worker = WORKER_MANIFEST % values
        if self.has_backend:
            worker = worker.replace("  bake ", "  port  = 80\n  bake ")
        if self.has_default_watch:
            web = _WATCH_SETTING_RE.sub("", web)
            worker = _WATCH_SETTING_RE.sub("", worker)
        return {
            **(
                {"Dockerfile": b"FROM scratch\nCOPY app /\n", "app": self.web.encode()}
                if self.is_built
                else {}
            ),
            "README.md": b"%d\n" % self.readme,
            "app.mill": (MAIN_MANIFEST % values + DATABASE_MANIFEST * self.has_database).encode(),
            "web.mill": web.encode(),
            "worker.mill": worker.encode(),
            "secrets.prod.yaml": SOPS_FILES[self.prod_key],
            "secrets.staging.yaml": SOPS_FILES[self.staging_key],
        }

    def revert(self, before: Files, after: Files) -> Files:
        """Return these files without the change from `before` to `after`."""
        changed = {name: old for name, old in vars(before).items() if old != vars(after)[name]}
        return replace(self, **changed)


@dataclass
class StoryCommit:
    """A commit, and the state of its check `test`."""

    sha: str
    subject: str
    files: Files
    check: str = "pending"

    def __str__(self) -> str:
        return f'{self.sha[:7]} "{self.subject}"'


class Forge:
    """A real repository with one branch. `statuses` has mill's latest by commit and context."""

    def __init__(self, directory: Path) -> None:
        self.commits: list[StoryCommit] = []
        self.statuses: dict[tuple[str, str], dict[str, str]] = {}
        self.notifications: list[str] = []
        self._repo = Repo.init_bare(directory, mkdir=True)
        with (directory / "config").open("a") as config:
            # Otherwise each push starts a needless maintenance process.
            config.write("[receive]\nautogc = false\n")
        self._location = GitLocation("local", "", str(directory))

    @property
    def head(self) -> StoryCommit:
        return self.commits[-1]

    def find(self, prefix: str) -> StoryCommit | None:
        return next((commit for commit in self.commits if commit.sha.startswith(prefix)), None)

    def push(self, subject: str, files: Files) -> StoryCommit:
        commit = Commit()
        blobs = {name: Blob.from_string(data) for name, data in files.render().items()}
        for blob in blobs.values():
            self._repo.object_store.add_object(blob)
        entries = [(name.encode(), blob.id, 0o100644) for name, blob in blobs.items()]
        commit.tree, commit.message = (
            commit_tree(self._repo.object_store, entries),
            subject.encode(),
        )
        commit.parents = [item.sha.encode() for item in self.commits[-1:]]
        commit.author = commit.committer = b"Committer <committer@example.com>"
        commit.author_time = commit.commit_time = EPOCH_S + len(self.commits)
        commit.author_timezone = commit.commit_timezone = 0
        self._repo.object_store.add_object(commit)
        self._repo.refs[b"refs/heads/main"] = commit.id
        self.commits.append(StoryCommit(commit.id.decode(), subject, files))
        return self.head

    def close(self) -> None:
        self._repo.close()

    async def read_head(self, query: AnyGitQuery, _deadline_s: float) -> GitQueryResult:
        if not isinstance(query, ReadHead):
            return await self.read_commit(query, _deadline_s)
        return BranchHead(self.head.sha)

    async def read_commit(self, query: AnyGitQuery, _deadline_s: float) -> GitQueryResult:
        """Run the query of a reader process in this process, on the local repository."""
        without_cache = msgspec.structs.replace(query, cache=GitCacheSettings())
        key = self.head.sha, msgspec.msgpack.encode(without_cache)
        if key not in _query_results:
            query = msgspec.structs.replace(query, location=self._location, credentials=None)
            _query_results[key] = run_query(query, GitReadLimits(), print)
        return _query_results[key]

    async def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Serve the statuses of Gitea's API, and accept notifications at /chat."""
        path = request.url.path
        if path == "/chat":
            self.notifications.append(json.loads(request.content)["text"])
            return _json_response(200, {})
        if request.method == "POST" and (match := re.search(r"/statuses/(\w+)$", path)):
            status = json.loads(request.content)
            self.statuses[match[1], status["context"]] = status
            return _json_response(201, {})
        if (match := re.search(r"/commits/(\w+)/statuses$", path)) and (
            commit := self.find(match[1])
        ):
            return _json_response(200, [{"id": 1, "context": "test", "status": commit.check}])
        return _json_response(404, {"message": "not found"})


def _json_response(status: int, body: object) -> httpx.Response:
    return httpx.Response(status, stream=httpx.ByteStream(json.dumps(body).encode()))
