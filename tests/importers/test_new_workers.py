"""A generated worker runs delayed jobs and named queues, or a TODO says what it skips."""

from __future__ import annotations

import re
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


@pytest.mark.parametrize(
    ("trigger", "forgets"),
    [("'interval', hours=24", True), ("IntervalTrigger(days=1)", True), ("'cron', hour=3", False)],
)
def test_apscheduler_interval_gets_a_todo(trigger: str, forgets: bool, tmp_path: Path) -> None:
    files = {
        "requirements.txt": "APScheduler\n",
        "clock.py": f"scheduler.add_job(report, {trigger})",
        "Procfile": "web: a\nclock: python clock.py",
    }
    assert ("intervals in clock.py" in generate(tmp_path, files)) == forgets


RQ = {"requirements.txt": "rq\n"}
DJANGO_RQ = {"requirements.txt": "django-rq\n", "manage.py": ""}
SIDEKIQ = {"Gemfile": 'gem "rails"\ngem "sidekiq"\n', "app/jobs/a.rb": "queue_as :mail\n"}


def celery(code: str) -> dict[str, str]:
    return {"requirements.txt": "celery[redis]\n", "tasks.py": CELERY + code}


@pytest.mark.parametrize(
    ("files", "todo"),
    [
        (celery("app.conf.task_routes = {'a': 'mail'}"), "tasks.py names a queue"),
        (celery("send.apply_async(queue=name)"), "tasks.py names a queue"),
        (celery("@app.task(\n    queue='mail')"), "tasks.py names a queue"),
        (celery("app.conf.accept_content = ['json', 'pickle']"), "pickle as root"),
        (celery("queue = []"), ""),
        (celery("send.apply_async(queue='a')") | {"Procfile": "worker: celery worker"}, ""),
        ({"requirements.txt": "rq==1.10.1", "a.py": "import rq"}, "need RQ 1.14"),
        (RQ | {"a.py": "import rq\nrq.Queue(NAME, connection=c)"}, "whose name a.py computes"),
        (RQ | {"a.py": "import rq\nrq.Queue(connection=c, name=f'a{b}')"}, "may skip a queue"),
        (RQ | {"a.py": "import rq\nrq.Queue(\n  connection=c)", "b.py": "Queue(5)"}, ""),
        (DJANGO_RQ | {"settings.py": "RQ_QUEUES = {'default': {}, 'low': {}}"}, "only the queue"),
        (DJANGO_RQ | {"settings.py": "RQ_QUEUES = {'default': {'URL': a}}"}, ""),
        (SIDEKIQ, "skips these queues: mail"),
        (SIDEKIQ | {"config/sidekiq.yml": ":queues:\n  - default\n"}, "skips these queues: mail"),
        (SIDEKIQ | {"config/sidekiq.yml": ":queues:\n  - [mail, 2]\n"}, ""),
        ({"Gemfile": 'gem "rails"\ngem "good_job"\n'}, "GoodJob's worker is not tested"),
    ],
)
def test_todo_says_what_a_generated_worker_skips(
    files: dict[str, str], todo: str, tmp_path: Path
) -> None:
    output = generate(tmp_path, files, "--databases")
    todos = re.findall(r"TODO.*\bworker\b.*", output)
    assert [todo in line for line in todos] == [True] * bool(todo), output


def test_rq_worker_runs_delayed_jobs_and_every_literal_queue(tmp_path: Path) -> None:
    code = "from rq import Queue\nQueue('high')\nQueue(connection=c, name='a.b')\n@job('low')\n"
    generate(tmp_path, RQ | {"a.py": code}, "--databases")
    assert "--with-scheduler high a.b low default" in (tmp_path / "app.mill").read_text()


def test_name_of_the_celery_module_stays_one_word(tmp_path: Path) -> None:
    files = {"requirements.txt": "celery[redis]\n", "my tasks;.py": CELERY}
    generate(tmp_path, files, "--databases")
    assert "celery -A 'my tasks;:app' worker" in (tmp_path / "app.mill").read_text()
