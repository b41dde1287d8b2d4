"""A terminal shows each warning once, and piped output stays complete."""

from __future__ import annotations

from reconciler.cli.terminal_summary import format_warnings

MIGRATION = "the migration migrate is not undone, if it changed anything"
ADVICE = "a later fix or revert must keep the files of migrations that ran"
ROUTINE = "after this rollback, source prod is held"
TEXTS = [MIGRATION, ADVICE, ROUTINE, "db stops"]


def test_terminal_merges_the_warnings_of_a_migration_and_calms_routine_ones(monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: False)
    assert format_warnings(TEXTS) == [
        f"  warning: {MIGRATION}",
        f"  warning: {ADVICE}",
        f"  {ROUTINE}",
        "  warning: db stops",
    ]
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert format_warnings(TEXTS) == [
        f"  warning: {MIGRATION}; a later fix or revert must keep its files",
        f"  {ROUTINE}",
        "  warning: db stops",
    ]
