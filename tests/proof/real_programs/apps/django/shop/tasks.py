import atexit
import os

import handlers
from celery import Celery, signals

app = Celery("shop", broker=os.environ["REDIS_URL"])
app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 1}}
run_job = app.task(handlers.run_job)


@app.task(name="tick")
def tick():
    pass


@signals.after_task_publish.connect(sender="tick")
def record_tick(**_):
    handlers.record("tick")


@signals.beat_init.connect
@signals.worker_ready.connect
def log_exit(**_):
    """Log the end of a shutdown, because Celery logs only its start."""
    atexit.register(os.write, 1, b"shutdown complete\n")
