"""`cli_fork_client.py SOCKET ARGS…` runs `mill ARGS` in the server of `cli_fork_server.py`.

It imports only built-in modules, so that it starts in a few milliseconds.
"""

import _socket
import marshal
import posix
import sys

if __name__ == "__main__":
    namespaces = [posix.open(f"/proc/self/ns/{kind}", posix.O_RDONLY) for kind in ("net", "mnt")]
    descriptors = b"".join(fd.to_bytes(4, sys.byteorder) for fd in (0, 1, 2, *namespaces))
    server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    server.connect(sys.argv[1])
    server.sendmsg(
        [marshal.dumps((sys.argv[2:], posix.environ, posix.getcwd()))],
        [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, descriptors)],
    )
    response = server.recv(1)
    sys.exit(response[0] if response else "error: the forked mill ended without an exit code")
