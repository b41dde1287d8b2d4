"""The build files of the JVM build tool Mill are not manifests, but a broken manifest is."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.cli.manifest_files import read_manifest_files
from reconciler.errors import Malformed
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.oci.build_context import is_manifest_path
from reconciler.util.jvm_build_files import is_jvm_build_file
from tests.git.git_fixtures import WEB_MANIFEST, GitServer, GitWorkTree, poll_for_commit

SCALA = 'package build\nimport mill.*\n\nobject shop extends JavaModule {\n  def name = "a"\n}\n'


@pytest.mark.parametrize(
    "text",
    [
        SCALA,
        "\ufeff" + SCALA.replace("\n", "\r\n"),
        f"//| mill-version: 1.0.0\n/** The\n shop. */\n{SCALA}",
        "import $ivy.`com.example::plugin:1.0`\n",
        "object `package` extends Module\n",
    ],
)
def test_scala_is_skipped_only_under_mills_names(text: str) -> None:
    assert is_jvm_build_file("build.mill", text.encode())
    assert is_jvm_build_file("shop/package.mill", text.encode())
    assert not is_jvm_build_file("rebuild.mill", text.encode())


@pytest.mark.parametrize(
    "text",
    [
        "",
        WEB_MANIFEST,
        WEB_MANIFEST.replace("}", ""),
        WEB_MANIFEST.replace("service", "servce"),
        f"import common\n{WEB_MANIFEST}",
        "import common\nservice web {\n}\n",
        f"<<<<<<< HEAD\n{WEB_MANIFEST}",
        f"// package build\n{WEB_MANIFEST[:10]}",
        f"/*\npackage build\n{WEB_MANIFEST[:10]}",
    ],
)
def test_manifest_with_a_syntax_error_is_not_skipped(text: str) -> None:
    assert not is_jvm_build_file("build.mill", text.encode())


@pytest.mark.slow
async def test_git_source_and_cli_read_the_same_manifests_and_builds_get_the_rest(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    broken = WEB_MANIFEST.replace("}", "")
    repository.commit({"build.mill": SCALA, "shop/package.mill": SCALA, "package.mill": broken})
    commit = await poll_for_commit(poller, server.url(repository))
    assert list(commit.files) == ["package.mill"]
    files = read_manifest_files([str(repository.directory)])
    assert [Path(name).name for name in files] == ["package.mill"]
    with pytest.raises(Malformed, match=r"no \.mill file found"):
        read_manifest_files([str(repository.directory / "shop")])
    assert read_manifest_files([str(repository.directory / "build.mill")])
    assert not is_manifest_path("shop/package.mill")
    assert is_manifest_path("shop/web.mill")
