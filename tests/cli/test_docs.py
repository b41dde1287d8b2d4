"""`mill docs` lists, searches and prints the manual, from a checkout and from a wheel."""

import json
import re
import subprocess
import sys
import zipfile

import pytest

from debian.build import build_wheel
from tests.docs.pages import ROOT
from tests.upgrade.versions import LAST_RELEASE_COMMIT, extract_release

EXIT_CODES = "reference/commands.md#exit-codes"
_PRINT_PATHS = """
import sys
from reconciler.cli import main, manual
assert str(manual.MANUAL_DIR.resolve()).startswith(sys.path[1]), manual.MANUAL_DIR
failed = [path for path in sys.argv[1:] if main.run_command_line(["docs", path])]
sys.exit(f"cannot show {failed}" if failed else 0)
"""


def find_printed_paths(tree):
    """Return the paths of the manual in a tree's messages and help texts."""
    sources = [path for path in (tree / "reconciler").rglob("*") if path.suffix in (".py", ".html")]
    pattern = r"\bdocs/[\w/.-]+\.md(?:#[\w-]+)?"
    # A module's docstring is for contributors, and is never printed.
    texts = (re.sub(r'(?s)\A""".*?"""', "", source.read_text()) for source in sources)
    return {path for text in texts for path in re.findall(pattern, text)}


def test_list_has_each_page_for_users_and_none_for_developers(offline):
    listed = [line.split()[0] for line in offline("docs").lines]
    pages = {path.relative_to(ROOT / "docs").as_posix() for path in ROOT.glob("docs/*/*.md")}
    assert set(listed) == {"index.md", *(page for page in pages if "internals/" not in page)}
    assert [
        entry["path"] for entry in json.loads(offline("docs", "--json").out)["sections"]
    ] == listed


@pytest.mark.parametrize(
    "path",
    [
        EXIT_CODES,
        f"docs/{EXIT_CODES}",
        f"./docs/{EXIT_CODES}",
        f"`docs/{EXIT_CODES}`,",
        f"(docs/{EXIT_CODES}).",
        f"/usr/share/doc/mill/{EXIT_CODES}",
        f"file:///opt/mill/docs/{EXIT_CODES}",
        "commands#Exit-Codes",
        "reference/commands.html#exit-codes",
    ],
)
def test_section_is_printed_alone_however_its_path_was_copied(offline, path):
    result = offline("docs", path)
    assert result.code == 0
    assert [line for line in result.lines if line.startswith("#")] == ["## Exit codes"]
    assert "130 interrupted" in result.out


def test_section_includes_its_subsections(offline):
    assert "### env" in offline("docs", "language.md#service").lines


def test_page_is_printed_whole_with_links_that_the_command_accepts(offline):
    page = "guides/databases-and-backups.md"
    shown = offline("docs", page).out
    link = re.compile(r"\]\(([^)]*\.md[^)]*)\)")
    targets = re.compile(r"\]\([^)]*\)")
    assert targets.sub("", shown) == targets.sub("", (ROOT / "docs" / page).read_text())
    assert link.findall(shown)
    assert [path for path in link.findall(shown) if offline("docs", path).code] == []


@pytest.mark.parametrize(
    ("query", "answer"),
    [("review apps", "mill git previews"), ("Bad Gateway?", "502"), ("wildcard cert", "DNS")],
)
def test_first_result_of_a_search_has_the_answer(offline, query, answer):
    first = offline("docs", *query.split()).lines[0].split()[0]
    assert answer in offline("docs", first).out


def test_search_lists_a_moved_section_only_at_its_new_place(offline):
    found = offline("docs", "store", "a", "secret").out
    assert "secrets.md#store-a-secret" in found
    assert "security.md#store-a-secret" not in found


def test_search_names_unknown_words_and_shows_the_results_for_the_others(offline):
    known = offline("docs", "restore", "a", "backup")
    result = offline("docs", "Zzyzx", "restore", "a", "backup", "qwxrt?")
    assert (result.code, result.out) == (0, known.out)
    assert "matches Zzyzx, qwxrt" in result.err
    assert "matches" not in known.err
    answer = json.loads(offline("docs", "--json", "zzyzx", "backup").out)
    assert (answer["unknown_words"], bool(answer["sections"])) == (["zzyzx"], True)


@pytest.mark.parametrize(
    "query",
    [
        *("zzyzx qwxrt", "the", "the zzyzx"),
        *("gone.md", "limits.md#gone", "../README.md", "/etc/passwd#"),
        *("reference/zzyzx", "reference/backups-zzyzx", "zzyzx.html"),
    ],
)
def test_query_without_a_match_fails_with_a_hint(offline, query):
    result = offline("docs", query)
    assert (result.code, result.out) == (5, "")
    assert "mill docs" in result.err.partition("hint:")[2]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_wheel_shows_every_path_that_this_version_or_the_last_release_prints(tmp_path):
    paths = find_printed_paths(ROOT) | find_printed_paths(
        extract_release(tmp_path, LAST_RELEASE_COMMIT)
    )
    assert len(paths) > 30
    with zipfile.ZipFile(build_wheel(tmp_path)) as wheel:
        wheel.extractall(tmp_path / "site")
    result = subprocess.run(
        [sys.executable, "-c", _PRINT_PATHS, *sorted(paths), "review apps"],
        cwd=tmp_path / "site",
        env={"PYTHONPATH": str(tmp_path / "site"), "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
