from __future__ import annotations

from pathlib import Path

from reconciler.net.netns import run_in_namespace


def count_repeated_syns(netns: str) -> int:
    text = run_in_namespace(Path(netns), Path("/proc/thread-self/net/netstat").read_text)
    names, values = (line.split() for line in text.splitlines() if line.startswith("TcpExt:"))
    return int(values[names.index("TCPSynRetrans")])
