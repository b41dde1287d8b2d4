"""mill: a GitOps container orchestrator. See `docs/internals/architecture.md`."""

import os

# gRPC reads this once, when it is first imported, so it is set before any module of ours runs. With
# fork support on, every child process that asyncio starts (nft, git) would first stop gRPC's
# threads, and sometimes hang there.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

IMPORT_ROOT = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))
"""The directory that contains this package. Child processes put it on their module search path."""


def build_python_environment() -> dict[str, str]:
    """Return the environment in which a child process imports this copy of mill.

    `python -m` would also search the working directory, which may be a user's project.
    """
    path = os.pathsep.join(filter(None, (IMPORT_ROOT, os.environ.get("PYTHONPATH"))))
    return {**os.environ, "PYTHONPATH": path, "PYTHONSAFEPATH": "1"}
