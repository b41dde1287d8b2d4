"""A hotfix ships what `git status` shows, however the files were checked out."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.git.hotfix_build_context import HotfixBuildContext
from reconciler.git.local_build_context import LocalBuildContext
from tests.side_effects.outside import Registry, run_git, running_cluster
from tests.side_effects.world import REPOSITORY, World

pytestmark = pytest.mark.slow

DOCKERFILE = "FROM registry.test/base:1\nCOPY . /\n"
FILES = {
    "shop/app.mill": """service "web" { build { context = "web" }; QUICK }
service "blog" {
  build { context = "blog" }
  file "/etc/blog.conf" { from = "blog.conf" }
  env {
    MOTD = <<END
first
second
END
  }
  QUICK
}
""",
    "shop/blog.conf": "a\nb\n",
    "shop/blog/Dockerfile": DOCKERFILE,
    "shop/web/Dockerfile": DOCKERFILE,
    "shop/web/.dockerignore": "docs\n",
    "shop/web/docs/notes.md": "notes\n",
    "shop/web/src/cart.py": "bug\n",
    "shop/web/static/site.css": "css\n",
}
FIX = {"shop/web/src/cart.py": "fixed\n"}
ONLY_THE_FIX = "in: shop/web/src/cart.py\n"


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[World]:
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        shop = World(cluster, registry)
        shop.write(FILES)
        shop.push("Add the shop")
        shop.run(f"mill git add prod {REPOSITORY} --path shop")
        yield shop


def follow_advice(shop: World, missing: str) -> None:
    """Assert that a hotfix stops for a missing path, and run the command that it advises."""
    with shop.expect():
        output = shop.run("mill deploy --yes", may_fail=True)
    assert re.search(f"lacks files that git tracks: .*{missing}", output), output
    command = re.findall(r"run: (git [^;]+);", output)[0]
    subprocess.run(["sh", "-c", command], cwd=shop.checkout / "shop", check=True)


def add_submodule(repository: Path, path: str) -> None:
    origin = repository.parent / "theme"
    run_git(repository.parent, "init", "-q", "theme")
    (origin / "theme.css").write_text("css\n")
    run_git(origin, "add", ".")
    run_git(origin, "commit", "-qm", "Add the theme")
    run_git(repository, "-c", "protocol.file.allow=always", "submodule", "add", str(origin), path)
    run_git(repository, "commit", "-qm", "Use the theme")


def test_hotfix_stops_for_missing_files_that_git_does_not_report(shop: World) -> None:
    shop.write(FIX)
    shop.git("sparse-checkout", "set", "--sparse-index", "shop/web/src", "shop/blog")
    follow_advice(shop, "static/site.css")
    shop.git("sparse-checkout", "set", "shop/web")
    follow_advice(shop, "Dockerfile")
    for flag in ("--assume-unchanged", "--skip-worktree"):
        shop.git("update-index", flag, "shop/web/static/site.css")
        (shop.checkout / "shop/web/static/site.css").unlink()
        follow_advice(shop, "static/site.css")
    shop.git("sparse-checkout", "set", "shop/web/src", "shop/web/static", "shop/blog")
    assert ONLY_THE_FIX in shop.run("mill deploy"), "the image does not need docs/"


def test_hotfix_stops_for_an_empty_submodule_until_it_is_fetched_copied_or_ignored(
    shop: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    theme = shop.checkout / "shop/web/my theme"
    add_submodule(shop.checkout, "shop/web/my theme")
    shop.git("submodule", "deinit", "--all")
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "")
        assert "lacks files" in shop.run("mill deploy", may_fail=True)
    follow_advice(shop, "my theme/")
    assert "in: shop/web/my theme/theme.css\n" in shop.run("mill plan")

    shop.git("submodule", "deinit", "--all")
    for rules, is_needed in (("my theme", False), ("my*/**", False), ("my*/*\n!*/*.css", True)):
        shop.write({"shop/web/.dockerignore": rules})
        assert ("lacks files" in shop.run("mill plan", may_fail=is_needed)) == is_needed
    shop.git("checkout", "-q", ".")
    shop.write({f"{theme}/theme.css": "css\n", f"{theme}/.git": "gitdir: ../elsewhere\n"})
    assert "theme.css" in shop.run("mill plan")
    shutil.rmtree(theme)  # git reports that
    shop.run("mill plan")


def test_converted_line_endings_change_no_service(shop: World) -> None:
    shop.git("config", "core.autocrlf", "true")
    shutil.rmtree(shop.checkout / "shop")
    shop.git("checkout", "-q", ".")
    assert (shop.checkout / "shop/blog.conf").read_bytes() == b"a\r\nb\r\n"
    with shop.expect():
        shop.run("mill deploy")
    shop.write({"shop/web/src/cart.py": "fixed\r\n"})
    with shop.expect("web:container.digest", "web:* prod:*"):
        assert ONLY_THE_FIX in shop.run("mill deploy")


def test_uploaded_files_have_the_line_endings_of_their_commit(tmp_path: Path) -> None:
    app = tmp_path / "app"
    run_git(tmp_path, "init", "-q", "app")
    (app / "kept.csv").write_bytes(b"committed with CRLF\r\n")
    run_git(app, "add", ".")
    add_submodule(app, "theme")
    (app / "kept.csv").write_bytes(b"edited\r\n")
    (app / "image.bin").write_bytes(b"\0\r\n")
    (app / '"new".txt').write_bytes(b"new\n")
    expected = b"".join(LocalBuildContext(app, []).stream_chunks())
    for path in (app / '"new".txt', app / "theme/theme.css"):
        run_git(path.parent, "config", "core.autocrlf", "true")
        path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))
    assert b"".join(HotfixBuildContext(app, []).stream_chunks()) == expected


def test_untracked_directory_is_listed_once_after_the_tracked_files(shop: World) -> None:
    shop.write({f"shop/web/cache/{number % 3}/{number}": "" for number in range(60)})
    shop.write(FIX | {"shop/web/src/a.sql": "", "shop/web/src/b.sql": ""})
    plan = shop.run("mill plan")
    shop.run("mill deploy --yes")
    for output in (plan, shop.run("mill hotfix list")):
        names = dict.fromkeys(re.findall(r"shop/web/([\w./]+)", output))
        assert list(names) == ["src/cart.py", "cache/", "src/a.sql", "src/b.sql"]
    assert len(shop.reader.get_json("/v1/hotfixes")["hotfixes"][0]["record"]["files"]) == 63


def test_context_has_gits_modes_and_line_endings_beside_a_folder_icon(tmp_path: Path) -> None:
    for name in ("Dockerfile", "start", "Icon\r"):
        (tmp_path / name).write_text("text\n")
    (tmp_path / "start").chmod(0o755)
    run_git(tmp_path, "init", "-q")
    run_git(tmp_path, "add", "Dockerfile", "start")
    (tmp_path / "start").write_bytes(b"fixed\n")
    pushed = LocalBuildContext(tmp_path, ["Dockerfile"]).content_hash
    run_git(tmp_path, "config", "core.fileMode", "false")
    run_git(tmp_path, "config", "core.autocrlf", "true")
    (tmp_path / "start").write_bytes(b"fixed\r\n")
    (tmp_path / "start").chmod(0o644)
    (tmp_path / "Dockerfile").chmod(0o755)
    assert HotfixBuildContext(tmp_path, ["Dockerfile"]).content_hash == pushed
    run_git(tmp_path, "config", "core.fileMode", "true")
    assert HotfixBuildContext(tmp_path, ["Dockerfile"]).content_hash != pushed
