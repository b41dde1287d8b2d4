"""Call each service with its usual library and default timeouts, and log every result.

This runs in a container, with Debian's packages. Each line of `/tmp/calls` has a client's name, the
time, `ok` or `failed`, and the response or the error.
"""

import contextlib
import itertools
import os
import signal
import sys
import threading
import time

import grpc
import psycopg
import psycopg_pool
import pymysql
import redis
import urllib3

CALL_INTERVAL_S = 0.2
LOGIN_INTERVAL_S = 25
"""MariaDB gets over 100 probes in this time. It would block their address from then on."""
POSTGRES = "host=postgres user=postgres"
LOG = os.open("/tmp/calls", os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def record(name, result, detail):
    os.write(LOG, f"{name}\t{time.monotonic()}\t{result}\t{detail!r}\n".encode())


def keep_calling(name, session):
    """Log each response that `session` yields, and start another session after an error."""
    while True:
        try:
            for response in session():
                record(name, "ok", response)
        except Exception as error:  # noqa: BLE001
            record(name, "failed", " ".join(str(error).split())[:160])
            time.sleep(CALL_INTERVAL_S)


def tick(interval_s=CALL_INTERVAL_S):
    for number in itertools.count():
        yield number
        time.sleep(interval_s)


def query_postgres(pool):
    for _ in tick():
        with pool.connection() as connection:
            connection.execute("notify events")
        yield ""


def listen_to_postgres():
    with psycopg.connect(POSTGRES, autocommit=True) as connection:
        connection.execute("listen events")
        yield from (event.payload for event in connection.notifies())


def publish_to_redis(client):
    return (client.publish("events", number) for number in tick())


def subscribe_to_redis():
    with redis.Redis("redis").pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe("events")
        yield from (message["data"] for message in subscription.listen())


def query_mariadb():
    with pymysql.connect(host="mariadb", user="app") as connection:
        yield from (connection.cursor().execute("select 1") for _ in tick())


def log_in_to_mariadb():
    time.sleep(LOGIN_INTERVAL_S)
    with contextlib.closing(pymysql.connect(host="mariadb", user="app")):
        yield ""


def main():
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    pool = psycopg_pool.ConnectionPool(POSTGRES, min_size=int(sys.argv[1]))
    publisher = redis.Redis("redis")
    get_version = grpc.insecure_channel("grpc:8080").unary_unary("/demo.Demo/GetVersion")
    http = urllib3.HTTPConnectionPool("api", 8080, retries=False)
    sessions = {
        "PostgreSQL pool": lambda: query_postgres(pool),
        "PostgreSQL LISTEN": listen_to_postgres,
        "Redis publisher": lambda: publish_to_redis(publisher),
        "Redis subscriber": subscribe_to_redis,
        "MariaDB": query_mariadb,
        "MariaDB login": log_in_to_mariadb,
        "gRPC channel": lambda: (get_version(b"").decode() for _ in tick()),
        "HTTP pool": lambda: (http.request("GET", "/").data.decode() for _ in tick()),
    }
    for name, session in sessions.items():
        threading.Thread(target=keep_calling, args=(name, session), daemon=True).start()
    signal.pause()


if __name__ == "__main__":
    main()
