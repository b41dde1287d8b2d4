"""Facts about common servers and ports that Compose files do not state."""

from __future__ import annotations

DATABASE_STOP_TIMEOUT = "5m"
"""The time for a last checkpoint. A database that is killed must recover, which takes longer."""

NON_HTTP_PORTS = frozenset(
    {
        20,
        21,
        22,
        23,
        25,
        53,
        69,
        110,
        111,
        123,
        137,
        138,
        139,
        143,
        161,
        162,
        389,
        445,
        465,
        514,
        587,
        636,
        853,
        873,
        993,
        995,
        1025,
        1433,
        1521,
        1883,
        1935,
        2049,
        2181,
        2222,
        2379,
        2380,
        3306,
        3478,
        4222,
        4317,
        5044,
        5060,
        5222,
        5432,
        5433,
        5671,
        5672,
        6379,
        6380,
        6432,
        6543,
        6667,
        7233,
        7687,
        8883,
        9042,
        9092,
        9093,
        9094,
        9418,
        11211,
        19132,
        22000,
        25565,
        26379,
        27017,
        27018,
        29092,
        33060,
        50051,
        51820,
    }
)
"""Well-known ports of protocols other than HTTP/1.1, which a route speaks by default."""

DATASTORE_PORTS = frozenset(
    {
        1433,
        1521,
        2181,
        2379,
        2380,
        3306,
        5432,
        5433,
        5672,
        6379,
        6380,
        6432,
        6543,
        7687,
        9042,
        9092,
        9093,
        9200,
        9300,
        9600,
        11211,
        26379,
        27017,
        27018,
        33060,
    }
)
"""Ports of databases and queues. They are often published for development, but must not become
public.
"""

DEBUGGER_PORTS = frozenset({2345, 5005, 5678, 9003, 9222, 9229})
"""Ports of remote debuggers, which give any client full control of the program."""
