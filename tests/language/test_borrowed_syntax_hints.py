"""Syntax from other tools is rejected with its real cause."""

from __future__ import annotations

from reconciler.language.read import read_manifest


def test_time_zone_in_a_schedule_points_to_the_attribute() -> None:
    manifest = b'task "a" { image = "a"; schedule = "CRON_TZ=Europe/Rome 0 3 * * *" }'
    (problem,) = read_manifest({"a.mill": manifest}).problems
    assert "timezone" in problem.hint


def test_default_in_an_env_file_is_not_called_undefined() -> None:
    manifest = b'service "a" { image = "a"; env_file = "a.env" }'
    (problem,) = read_manifest({"a.mill": manifest, "a.env": b"B=1\nA=${B:-x}\n"}).problems
    assert "a default" in problem.message
