"""Two years of one node, on a shifted clock: `python -m tests.proof.ageing [--months N]`.

Each month has a reboot, a release, a nightly backup and task, and the renewal of any certificate
that is due. The nights on which daylight saving time begins and ends are visited too.

The proof passes if no month leaves an alarm open, the node finally deploys and restores, and its
memory, its state and its disk have stopped growing.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, date, datetime, timedelta
from functools import partial
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import NamedTuple
from zoneinfo import ZoneInfo

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from msgspec.structs import asdict, replace

from reconciler.api.calls.certificates import ConfigureAcme
from reconciler.errors import MillError
from reconciler.executor.agent.backups.cluster_backups import MAX_CLUSTER_BACKUPS
from reconciler.executor.requests import ConfigureAcmeRequest
from reconciler.fsm.codec import encode_state_snapshot
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CLUSTER_BACKUP_KEY
from reconciler.ledger.last_known_state import AppliedPosition, read_log_file, replay_log_files
from reconciler.pki.certificates import certificate_expiry_time, create_ca, issue_tls_identity
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.busybox import find_busybox
from tests.support.acme_proxy import AcmeProxy
from tests.support.pebble import LOOPBACK, Pebble
from tests.support.shifted_clock import ShiftedClock

ZONE, HOST = ZoneInfo("Europe/Berlin"), "app.example.com"
TIMEOUT_S, POLL_INTERVAL_S = 240.0, 2.0
CLUSTER_BACKUPS_PER_MONTH = 4
KEPT_REVISIONS = 5
MONTHS_UNTIL_STEADY = MAX_CLUSTER_BACKUPS // CLUSTER_BACKUPS_PER_MONTH + KEPT_REVISIONS
"""The store is the last to reach its limit: it keeps the images of each revision in each cluster
backup."""
CERTIFICATE_LIFETIME = timedelta(days=90)
PACK_DIRECTORY_RE = re.compile(r"/restic/cache\b|/store/.*/(data/[0-9a-f]{2}|index)$")

MANIFEST = f"""service "web" {{
  image = "images.mill/web:vRELEASE"; port = 8080; replicas = REPLICAS
  cpu = 0.1; memory = "64M"; bake = "1ms"; stop_timeout = "100ms"
  route "{HOST}" {{ tls = true }}
}}
service "db" {{
  image = "images.mill/web:v0"; cpu = 0.1; memory = "64M"; bake = "1ms"; stop_timeout = "100ms"
  volume "data" {{
    path = "/data"; size = "64M"
    backup {{ schedule = "0 1 * * *"; timezone = "{ZONE}"; keep = 3 }}
  }}
}}
task "nightly" {{
  image = "images.mill/web:v0"; command = ["/bin/busybox", "true"]; cpu = 0.1; memory = "64M"
  schedule = "30 2 * * *"; timezone = "{ZONE}"
}}
"""


class ShiftedAuthority(AcmeProxy):
    """Pebble, whose certificates are signed again with the dates of the shifted clock."""

    def __init__(self, pebble: Pebble, clock: ShiftedClock) -> None:
        self.clock, self.ca = clock, create_ca()
        identity = issue_tls_identity(self.ca, "pebble", (LOOPBACK,), days=3000)
        (pebble.work_dir / "cert.pem").write_bytes(identity.cert_pem)
        (pebble.work_dir / "key.pem").write_bytes(identity.key_pem)
        pebble.root = self.ca.cert_pem.decode()
        pebble.start()
        super().__init__(pebble)

    def _forward(
        self, request: BaseHTTPRequestHandler, body: bytes
    ) -> tuple[int, dict[str, str], bytes]:
        self.clock_offset = timedelta(seconds=self.clock.offset_s)
        status, headers, data = super()._forward(request, body)
        if request.path == "/dir":  # Without advice, mill renews after two thirds of the lifetime.
            directory = json.loads(data)
            del directory["renewalInfo"]
            data = json.dumps(directory).encode()
        elif data.startswith(b"-----BEGIN CERTIFICATE-----"):
            data = self._sign_again(x509.load_pem_x509_certificate(data))
        return status, headers, data

    def _sign_again(self, leaf: x509.Certificate) -> bytes:
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        builder = x509.CertificateBuilder(
            x509.load_pem_x509_certificate(self.ca.cert_pem).subject,
            leaf.subject,
            leaf.public_key(),
            leaf.serial_number,
            self.clock.now().replace(tzinfo=None) - timedelta(hours=1),
            self.clock.now().replace(tzinfo=None) + CERTIFICATE_LIFETIME,
        ).add_extension(names, critical=False)
        key = serialization.load_pem_private_key(self.ca.key_pem, None)
        signed = builder.sign(key, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM) + self.ca.cert_pem


class Sizes(NamedTuple):
    """What a node uses at the end of a month, in KiB and in numbers of things.

    `packs` counts restic's data and index files and their cached copies, which pile up until restic
    repacks them every few months. `files` counts all others, including the store's snapshots.
    """

    memory: int
    state: int
    disk: int
    files: int
    packs: int
    records: dict[str, int]


class AgeingCluster:
    """One node, and the things that its team does to it."""

    def __init__(self, cluster: EndToEndCluster, clock: ShiftedClock, work_dir: Path) -> None:
        self.cluster, self.clock, self.work_dir = cluster, clock, work_dir
        self.node_dir = cluster.dev.data_dir / "node-1"
        self.release, self.served = -1, b""
        self.certificates: set[bytes] = set()

    async def mill(self, *args: str, check: bool = True) -> str:
        """Run the CLI and return its output. Raises AssertionError if it fails."""
        address, token = self.cluster.dev.api_url("node-1"), self.cluster.bootstrap.token
        result = await asyncio.to_thread(
            subprocess.run,
            [Path(sys.executable).with_name("mill"), "--address", address, "--token", token, *args],
            cwd=self.work_dir,
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT_S,
        )
        assert result.returncode == 0 or not check, (
            f"mill {' '.join(args)}:\n{result.stdout}{result.stderr}"
        )
        return result.stdout

    def read_state(self) -> State:
        position = AppliedPosition(self.node_dir / "applied", None)
        read_file = partial(read_log_file, self.node_dir / "log")
        return replay_log_files(read_file, position.index, position.time_ms)

    async def wait_for(self, what: str, check: Callable[[], Awaitable[object]]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            with contextlib.suppress(MillError, OSError):
                if await check():
                    return
            assert time.monotonic() < deadline, (
                f"{self.clock.now():%F %R}: timed out waiting for {what}\n"
                f"{await self.mill('alarms', check=False)}{await self.mill('tasks', 'nightly')}"
            )
            await asyncio.sleep(POLL_INTERVAL_S)

    async def wait_for_state(self, what: str, check: Callable[[State], object]) -> None:
        await self.wait_for(what, lambda: asyncio.to_thread(lambda: check(self.read_state())))

    async def set_up(self, authority: ShiftedAuthority) -> None:
        (self.work_dir / "store").mkdir()
        await self.mill("volume", "store", str(self.work_dir / "store"))
        async with self.cluster.client() as client:
            await client.call(
                ConfigureAcme(
                    ConfigureAcmeRequest(
                        authority=authority.directory,
                        contact=("ops@example.com",),
                        agree=True,
                        root=authority.pebble.root,
                        addresses=("any",),
                    )
                )
            )
        await self.deploy_release()

    async def deploy_release(self) -> None:
        """Push a new image, deploy it with an extra replica, and then scale it down."""
        self.release += 1
        archive = self.work_dir / "image.tar"
        write_image(archive, self.release)
        await self.mill("push", str(archive), f"web:v{self.release}")
        for replicas in ("2", "1"):
            text = MANIFEST.replace("RELEASE", str(self.release)).replace("REPLICAS", replicas)
            steps = await self.cluster.deploy(text)
            assert steps[-1][1].outcome == "deployed", steps

    async def write_data(self, text: str) -> None:
        await self.mill("exec", "db", "--", "/bin/busybox", "sh", "-c", f"echo {text} > /data/last")

    async def reboot(self, until: datetime) -> None:
        """Cut the node's power, and start it again at `until`."""
        await self.cluster.dev.kill_node("node-1")
        self.clock.pass_time_until(until)
        await self.cluster.dev.start("node-1")

        async def is_serving() -> bool:
            return b"release" in await self.request_page()

        await self.wait_for("the service after the reboot", is_serving)
        await self.wait_for_state(
            "the database after the reboot",
            lambda state: (
                state.time_ms >= until.timestamp() * 1000
                and any(
                    alloc.status == "healthy" and alloc.healthy_ms >= until.timestamp() * 1000
                    for alloc in state.active_allocs_of_service("db")
                )
            ),
        )

    async def pass_day(self) -> None:
        """Wait for today's cluster backup, and go to the same time of the next day."""
        await self.wait_for_cluster_backup()
        self.clock.pass_time_until(self.clock.now() + timedelta(days=1, minutes=1))

    async def wait_for_cluster_backup(self) -> None:
        today_ms = (self.clock.now() - timedelta(hours=1)).timestamp() * 1000

        def is_backed_up(state: State) -> bool:
            backups = state.backups.get(CLUSTER_BACKUP_KEY)
            newest = backups and backups.newest_snapshot
            is_idle = not any(other.job for other in state.backups.values())
            return bool(newest and newest.at_ms >= today_ms and is_idle)

        await self.wait_for_state("the cluster backup", is_backed_up)

    async def pass_night(self, day: date) -> None:
        """Go to the nightly task's time, and check that it runs once, after a backup."""
        due = datetime(day.year, day.month, day.day, 2, 30, tzinfo=ZONE)
        due_ms = round(due.timestamp() * 1000)  # 03:30 if the clocks go forward over it
        self.clock.pass_time_until(due)

        def list_runs(state: State) -> list[bool]:
            runs = state.runs.values()
            return [run.has_succeeded for run in runs if run.due_ms > due_ms - 43_200_000]

        def is_backed_up(state: State) -> bool:
            backups = state.backups.get("data")
            newest = backups and not backups.job and backups.newest_snapshot
            return bool(newest and newest.at_ms >= due_ms - 2000)

        await self.wait_for_state(f"the run of {day}", lambda state: list_runs(state) == [True])
        await self.wait_for_state(f"the backup of {day}", is_backed_up)
        if (again := due.replace(fold=1)).timestamp() > due.timestamp():
            self.clock.pass_time_until(again)
            # The scheduler reads the clock at least every 30 s, and records nothing to wait for.
            later_ms = (again.timestamp() + 40) * 1000
            await self.wait_for_state("the repeated hour", lambda state: state.time_ms > later_ms)
        assert list_runs(self.read_state()) == [True]

    async def request_page(self) -> bytes:
        """Request the page over HTTPS, and remember the certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        async with asyncio.timeout(30):
            reader, writer = await asyncio.open_connection(
                LOOPBACK, self.cluster.http_port() + 1, ssl=context, server_hostname=HOST
            )
            with contextlib.closing(writer):
                self.served = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
                writer.write(
                    f"GET / HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n".encode()
                )
                return await reader.read()

    async def check_health(self) -> None:
        """Wait until the newest release is served with a fresh certificate, without an alarm."""

        async def is_served() -> bool:
            page = await self.request_page()
            certificate = x509.load_der_x509_certificate(self.served)
            remaining = certificate.not_valid_after_utc - self.clock.now()
            return (
                page.endswith(f"release {self.release}".encode())
                and CERTIFICATE_LIFETIME / 3 < remaining <= CERTIFICATE_LIFETIME
            )

        async def is_quiet() -> bool:
            return not json.loads(await self.mill("--json", "alarms", check=False))["alarms"]

        await self.wait_for("a fresh certificate", is_served)
        self.certificates.add(self.served)
        await self.wait_for("the alarms to end", is_quiet)
        own_expiry = certificate_expiry_time((self.node_dir / "identity/cert.pem").read_bytes())
        assert own_expiry - self.clock.now() > timedelta(days=100), "the node's own certificate"

    def measure(self) -> Sizes:
        """Measure everything but the history that has a limit of its own, or is permanent: events,
        receipts, the Raft log, the audit log and the processes' own logs.
        """
        state = replace(self.read_state(), events=(), receipts=())
        status = Path(f"/proc/{self.cluster.pid('node-1')}/status").read_text()
        blocks = files = packs = 0
        for root in (self.cluster.dev.data_dir, self.work_dir / "store"):
            for directory, subdirectories, names in os.walk(root):
                subdirectories[:] = set(subdirectories) - {"log", "audit", "reserve-node-1"}
                has_packs = bool(PACK_DIRECTORY_RE.search(directory))
                for name in names:  # restic creates up to 256 directories, over many years.
                    with contextlib.suppress(FileNotFoundError):
                        if not name.endswith(".log"):
                            blocks += os.lstat(Path(directory, name)).st_blocks
                            files, packs = files + (not has_packs), packs + has_packs
        return Sizes(
            int(re.search(r"RssAnon:\s+(\d+)", status)[1]),
            len(encode_state_snapshot(state)) // 1024,
            blocks // 2,
            files,
            packs,
            {name: len(value) for name, value in asdict(state).items() if isinstance(value, dict)},
        )


def write_image(archive: Path, release: int) -> None:
    """Write an image in the format of `docker save` that serves its release number."""
    with tempfile.TemporaryDirectory() as name:
        root, image = Path(name, "root"), Path(name, "image")
        for directory in (root / "bin", root / "www", image):
            directory.mkdir(parents=True)
        shutil.copy(find_busybox(), root / "bin")
        (root / "www/index.html").write_text(f"release {release}")
        subprocess.run(["tar", "-cf", image / "layer.tar", "-C", root, "."], check=True)
        digest = hashes.Hash(hashes.SHA256())
        digest.update((image / "layer.tar").read_bytes())
        config = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
            "os": "linux",
            "config": {"Cmd": ["/bin/busybox", "httpd", "-f", "-v", "-p", "8080", "-h", "/www"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest.finalize().hex()}"]},
        }
        (image / "config.json").write_text(json.dumps(config))
        manifest = [{"Config": "config.json", "RepoTags": ["web:v1"], "Layers": ["layer.tar"]}]
        (image / "manifest.json").write_text(json.dumps(manifest))
        subprocess.run(["tar", "-cf", archive, "-C", image, *os.listdir(image)], check=True)


def list_last_sundays(after: date, count: int) -> list[date]:
    """Return the last Sunday of each of the next months. Europe changes its clocks on two."""
    months = (divmod(after.year * 12 + after.month + n, 12) for n in range(1, count + 1))
    firsts = (date(year, month + 1, 1) for year, month in months)
    return [first - timedelta(days=first.isoweekday()) for first in firsts]


def check_growth(history: list[Sizes]) -> None:
    """Compare the last third of the steady months with their first third."""
    steady = history[MONTHS_UNTIL_STEADY:]
    if len(steady) < 6:
        print(f"growth is judged only after {MONTHS_UNTIL_STEADY + 6} months")
        return
    early, late = steady[: len(steady) // 3], steady[-len(steady) // 3 :]
    for name, slack in (("memory", 1.1), ("state", 1.1), ("disk", 1.05), ("files", 1.05)):
        # Memory peaks in a backup, and the state before a trim. The disk dips after a pruning.
        pick = min if name in ("memory", "state") else max
        before, after = (pick(getattr(sizes, name) for sizes in part) for part in (early, late))
        print(f"{name}: {before} at first, {after} at last")
        assert after <= before * slack, f"{name} is still growing"
    # The first pruning of images merges their packs. These then return to two for each snapshot,
    # which takes longer than this proof, so compare with the maximum before that pruning.
    before = max(sizes.packs for sizes in history[:MONTHS_UNTIL_STEADY])
    after = max(sizes.packs for sizes in late)
    print(f"packs: at most {before} at first, {after} at last")
    assert after <= before, "packs are still growing"
    for name in history[-1].records:
        before = max(sizes.records[name] for sizes in early)
        assert min(sizes.records[name] for sizes in late) <= before, f"{name} is still growing"


async def prove(node: AgeingCluster, months: int) -> None:
    started_s, history = time.monotonic(), []
    for day in list_last_sundays(node.clock.now().date(), months):
        noon = datetime(day.year, day.month, day.day, 12, tzinfo=UTC)
        await node.reboot(noon - timedelta(days=CLUSTER_BACKUPS_PER_MONTH))
        for _ in range(CLUSTER_BACKUPS_PER_MONTH - 2):
            await node.pass_day()
        await node.wait_for_cluster_backup()
        await node.write_data(str(day))
        await node.pass_night(day)
        await node.deploy_release()
        await node.check_health()
        await node.wait_for_cluster_backup()
        history.append(sizes := node.measure())
        print(
            f"{day} after {time.monotonic() - started_s:.0f} s: memory {sizes.memory} KiB, "
            f"state {sizes.state} KiB, disk {sizes.disk} KiB in {sizes.files} files "
            f"and {sizes.packs} packs",
            flush=True,
        )
    print("records:", {name: count for name, count in sizes.records.items() if count})
    await node.write_data("mistake")
    await node.mill("volume", "restore", "data", "--yes")
    assert str(day) in await node.mill("exec", "db", "--", "/bin/busybox", "cat", "/data/last")
    await node.deploy_release()
    await node.check_health()
    check_growth(history)
    print(f"{months} months passed, with {len(node.certificates)} certificates for {HOST}")


@contextlib.asynccontextmanager
async def start_node(work_dir: Path) -> AsyncIterator[AgeingCluster]:
    clock = ShiftedClock(work_dir / "clock")
    os.environ.update(clock.environment)
    async with run_cluster(work_dir / "dev", registry="", nodes=1) as cluster:
        with (
            contextlib.closing(Pebble(work_dir, cluster.http_port())) as pebble,
            contextlib.closing(ShiftedAuthority(pebble, clock)) as authority,
        ):
            node = AgeingCluster(cluster, clock, work_dir)
            try:
                await node.set_up(authority)
                await node.check_health()
                yield node
            except BaseException:
                print(*(node.node_dir / "node.log").read_text().splitlines()[-40:], sep="\n")
                raise


async def main() -> None:
    parser = argparse.ArgumentParser(description="Age one node on a shifted clock.")
    parser.add_argument("--months", type=int, default=24)
    months = parser.parse_args().months
    with tempfile.TemporaryDirectory(prefix="mill-ageing-") as name:
        async with start_node(Path(name)) as node:
            await prove(node, months)


if __name__ == "__main__":
    asyncio.run(main())
