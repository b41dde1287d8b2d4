"""pysyncobj is pinned to the audited version and cannot load pickles."""

from __future__ import annotations

import io
import pickle
import re
import zlib
from pathlib import Path

import msgspec
import pysyncobj.journal
import pysyncobj.pickle
import pysyncobj.serializer
import pysyncobj.syncobj
import pysyncobj.tcp_connection
import pytest

from reconciler.raft import consensus, messages, pysyncobj_adapter
from tests.sim.world import NullPoller

METHODS = vars(pysyncobj.syncobj.SyncObj)
FIELDS = frozenset(pysyncobj.syncobj.SyncObj.__init__.__code__.co_names)


def test_other_pysyncobj_version_is_rejected() -> None:
    with pytest.raises(pysyncobj_adapter.PySyncObjVersionError, match=r"0\.3\.18"):
        pysyncobj_adapter.check_pysyncobj_compatibility("0.3.18", METHODS, FIELDS)


@pytest.mark.parametrize(
    "name", [*pysyncobj_adapter.OVERRIDDEN_METHODS, *pysyncobj_adapter.CALLED_METHODS]
)
def test_missing_pysyncobj_method_is_rejected(name: str) -> None:
    methods = {key: value for key, value in METHODS.items() if key != name}
    with pytest.raises(pysyncobj_adapter.PySyncObjVersionError, match=re.escape(name)):
        pysyncobj_adapter.check_pysyncobj_compatibility(pysyncobj_adapter.VERSION, methods, FIELDS)


@pytest.mark.parametrize("name", pysyncobj_adapter.ACCESSED_FIELDS)
def test_missing_pysyncobj_field_is_rejected(name: str) -> None:
    with pytest.raises(pysyncobj_adapter.PySyncObjVersionError, match=re.escape(name)):
        pysyncobj_adapter.check_pysyncobj_compatibility(
            pysyncobj_adapter.VERSION, METHODS, FIELDS - {name}
        )


def test_every_private_name_that_the_package_uses_is_checked() -> None:
    package_dir = Path(consensus.__file__).parent
    used = {
        name
        for file in package_dir.glob("*.py")
        for name in re.findall(r"_SyncObj__\w+", file.read_text())
    }
    assert used
    assert used <= {
        *pysyncobj_adapter.OVERRIDDEN_METHODS,
        *pysyncobj_adapter.CALLED_METHODS,
        *pysyncobj_adapter.ACCESSED_FIELDS,
    }
    overriding = {
        name
        for name in (*vars(consensus.RaftNode), *vars(pysyncobj_adapter.SyncObjAdapter))
        if name in METHODS
    }
    implicit = {"__init__", "__module__", "__doc__", "__firstlineno__", "__static_attributes__"}
    assert overriding - implicit == set(pysyncobj_adapter.OVERRIDDEN_METHODS)


class PickleTrap:
    """An object that sets `triggered` if it is ever unpickled."""

    triggered = False

    def __reduce__(self) -> tuple[object, tuple[()]]:
        return PickleTrap.trigger, ()

    @staticmethod
    def trigger() -> None:
        PickleTrap.triggered = True


def test_pysyncobj_cannot_load_pickles() -> None:
    frame = pickle.dumps(PickleTrap())
    attempts = [
        lambda: pysyncobj.pickle.loads(frame),
        lambda: pysyncobj.pickle.load(io.BytesIO(frame)),
        lambda: pysyncobj.syncobj.pickle.loads(frame),
        lambda: pysyncobj.tcp_connection.pickle.loads(frame),
        lambda: pysyncobj.serializer.pickle.load(io.BytesIO(frame)),
        lambda: pysyncobj.journal.loads(frame),
    ]
    for attempt in attempts:
        with pytest.raises(pysyncobj_adapter.PickleDisabledError):
            attempt()
    # This path used to execute a peer's first frame. It has a bare except, so check the trap.
    connection_type = pysyncobj.tcp_connection.TcpConnection
    connection = connection_type(NullPoller())
    packed = zlib.compress(frame)
    connection._TcpConnection__readBuffer = len(packed).to_bytes(4, "little") + packed
    assert connection._TcpConnection__processParseMessage() is None
    assert not PickleTrap.triggered


def test_pickle_is_not_decoded_as_message() -> None:
    with pytest.raises(msgspec.MsgspecError):
        messages.decode_raft_message(pickle.dumps(PickleTrap()))
    assert not PickleTrap.triggered
