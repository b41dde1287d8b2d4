"""The work of both Python apps. `records.py` of the test describes the keys in Redis."""

import json
import os
import time
from pathlib import Path

import redis

VERSION = Path("version.txt").read_text()
ALLOC = os.environ.get("MILL_ALLOC", "")
connection = redis.Redis.from_url(os.environ["REDIS_URL"])


def record(kind, job=""):
    connection.rpush("records", json.dumps([kind, job, VERSION, ALLOC, time.time()]))


def has_fault(fault):
    return connection.exists(f"fault:{VERSION}:{fault}")


def start_web():
    if has_fault("start"):
        time.sleep(10)
        raise RuntimeError("this version cannot start")


def run_job(job):
    record("start", job)
    while connection.exists(f"hold:{ALLOC}"):
        time.sleep(0.2)
    time.sleep(3)
    record("end", job)
