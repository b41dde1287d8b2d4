"""The fake container runtime, which is the oracle: it sees what each container was given.

The image tag selects a container's behavior. With `-sick` it never becomes healthy. With `-500`, or
with WRONG_KEY, it is healthy and fails every request.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncGenerator, Callable
from typing import NamedTuple

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.containerd.rescue_record import Rescue
from reconciler.executor.leader.rehearsal.simulation_fakes import (
    RuntimeOperation,
    SimulatedContainer,
    SimulatedContainerRuntime,
)
from reconciler.executor.rpc.messages import (
    BackupJobReport,
    BackupJobRequest,
    ClusterBackupRequest,
    ImageBackupRequest,
    PlainTextValue,
    PullRequest,
    StartRequest,
    VolumeBackupRequest,
    VolumeRestoreRequest,
)
from reconciler.fsm.secret_encryption import decrypt_secret_value
from reconciler.fsm.state_records import BackupSnapshot

CLUSTER_KEY = bytes(range(32))
FIRST_KEY, WRONG_KEY, OTHER_KEY = "first-plain-value", "second-plain-value", "third-plain-value"
"""The values of the SOPS fixtures `rotation-0.yaml` to `rotation-2.yaml`."""
OPERATION_DURATION_S = 0.1


class Version(NamedTuple):
    """What a container runs: its image tag, and the values of its variable and its secret."""

    tag: str
    mode: str = ""
    key: str = ""

    @property
    def fails_requests(self) -> bool:
        return self.tag.endswith("-500") or self.key == WRONG_KEY

    def __str__(self) -> str:
        key = "the wrong key" if self.key == WRONG_KEY else self.key and f"key {self.key[:5]}"
        return ", ".join(filter(None, (self.tag, self.mode and f"mode {self.mode}", key)))


async def resolve_image_digest(image: str, _auth: str | None = None) -> str:
    return "sha256:" + hashlib.sha256(image.encode()).hexdigest()


def make_built_digest(tag: str) -> str:
    """Return the digest of the image whose file `app` has this text, which the digest spells."""
    return "sha256:" + tag.encode().hex().ljust(64, "0")


def find_built_tag(digest: str) -> str:
    is_built = digest.endswith("0" * 16)
    return bytes.fromhex(digest[7:]).rstrip(b"\0").decode() if is_built else ""


class OracleRuntime(SimulatedContainerRuntime):
    """The containers and volumes of one machine. `on_start` gets each new container."""

    def __init__(self, now: Callable[[], float], on_start: Callable[[str, Version], None]) -> None:
        super().__init__(now)
        self.versions: dict[str, Version] = {}
        self.volumes: set[str] = set()
        self.rescues: tuple[Rescue, ...] = ()
        self._on_start = on_start

    async def simulate_operation(
        self,
        operation: RuntimeOperation,
        request: StartRequest | PullRequest | None,
        timeout_s: float = 1e9,
    ) -> None:
        await asyncio.sleep(OPERATION_DURATION_S)

    def create_container(
        self, request: StartRequest, previous: SimulatedContainer | None
    ) -> SimulatedContainer:
        env = {
            variable.key: "".join(
                part.text
                if isinstance(part, PlainTextValue)
                else decrypt_secret_value(CLUSTER_KEY, part.name, part)
                for part in variable.value
            )
            for variable in request.env
        }
        tag = find_built_tag(request.digest) or request.image.rpartition(":")[2]
        version = self.versions[request.alloc] = Version(
            tag, env.get("MODE", ""), env.get("API_KEY", "")
        )
        self._on_start(request.service, version)
        self.volumes |= {mount.folder for mount in request.mounts}
        container = SimulatedContainer(request, float("inf") if tag.endswith("-sick") else 0.0)
        if request.once:
            asyncio.get_running_loop().call_later(
                OPERATION_DURATION_S, container.mark_exited, ContainerExit(0, oom=False)
            )
        return container

    def list_running(self) -> list[StartRequest]:
        return [item.request for item in self.by_alloc.values() if item.exit_status is None]

    async def run_backup_job(
        self, now_ms: Callable[[], int], request: BackupJobRequest
    ) -> AsyncGenerator[BackupJobReport]:
        """Report that a backup or restore has succeeded. The volumes have no contents."""
        await asyncio.sleep(OPERATION_DURATION_S)
        if isinstance(request, VolumeRestoreRequest):
            self.volumes.add(request.into)
            yield BackupJobReport(done=True, snapshot=request.snapshot or "b" * 8)
        elif isinstance(request, VolumeBackupRequest | ClusterBackupRequest):
            snapshot = BackupSnapshot(id="b" * 8, at_ms=now_ms())
            yield BackupJobReport(done=True, snapshot=snapshot.id, snapshots=(snapshot,))
        elif isinstance(request, ImageBackupRequest):
            snapshots = tuple(BackupSnapshot(id=item, at_ms=now_ms()) for item in request.wanted)
            yield BackupJobReport(done=True, snapshots=snapshots)
        else:
            yield BackupJobReport(done=True)
