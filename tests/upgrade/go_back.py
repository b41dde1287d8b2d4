"""Read a newer version's log and snapshot with the mill on the path: `go_back.py < INPUT`.

The input is msgpack: the entries, and the snapshot after the last one. The output is JSON: the
state that the entries give, and the state in the snapshot.
"""

from __future__ import annotations

import sys

import msgspec

from reconciler.fsm.codec import decode_state_snapshot
from reconciler.ledger.replicated_state import StateMachine


def main() -> None:
    entries, snapshot = msgspec.msgpack.decode(sys.stdin.buffer.read())
    machine = StateMachine()
    for index, entry in enumerate(entries, 1):
        machine.apply(index, entry)
    sys.stdout.buffer.write(msgspec.json.encode((machine.state, decode_state_snapshot(snapshot))))


if __name__ == "__main__":
    main()
