"""A generated worker runs delayed jobs and named queues, or a TODO says what it skips."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.importers.helpers import generate, import_todos, stack

CELERY = "from celery import Celery\napp = Celery()\n"
DAILY = "app.conf.beat_schedule = {'a': {'schedule': timedelta(days=1)}}\n"
NIGHTLY = "app.conf.beat_schedule = {'b': {'schedule': crontab(hour=3)}}\n"


@pytest.mark.parametrize(
    ("code", "procfile", "forgets"),
    [
        (DAILY, "", True),
        (NIGHTLY + DAILY, "", True),
        (NIGHTLY + "app.add_periodic_task(60.0, task)", "", True),
        (DAILY, "clock: celery -A tasks beat", True),
        (DAILY, "worker: celery -A tasks worker -B", True),
        (NIGHTLY, "", False),
        ("", "", False),
        (DAILY, "clock: celery -A tasks beat -S django", False),
        (DAILY + "CELERY_BEAT_SCHEDULER = 'redbeat.RedBeatScheduler'", "", False),
    ],
)
def test_beat_that_forgets_its_intervals_gets_a_todo(
    code: str, procfile: str, forgets: bool, tmp_path: Path
) -> None:
    files = {"requirements.txt": "celery[redis]\n", "tasks.py": CELERY + code, "Procfile": procfile}
    assert ("crontab()" in generate(tmp_path, files, "--databases")) == forgets


@pytest.mark.parametrize(
    ("settings", "forgets"),
    [
        ("command: celery -A a beat", True),
        ("command: celery -A a beat --scheduler django", False),
        ("command: celery -A a beat -s /data/schedule, volumes: ['beat:/data']", False),
    ],
)
def test_imported_beat_that_forgets_its_intervals_gets_a_todo(settings: str, forgets: bool) -> None:
    assert ("crontab()" in import_todos(stack(f"beat: {{image: a, {settings}}}"))) == forgets
