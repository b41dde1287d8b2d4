"""Soak test in which a single server with a job and PostgreSQL is rebooted by a real systemd, and
its package is removed and installed again. Run it with `make soak PARTS=boxes`.

The database is a singleton that no manifest names in `depends_on`, and the job outlasts its lease.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.images.build import publish_demo_images, push_image
from tests.images.registry import local_registry
from tests.packaging.unattended import CONTROLLER_ADDRESS, write_linked_release
from tests.proof.real_clients.images import build_postgres_image
from tests.vm.boxes import SystemdBox, box_skip_reason, create_boxes
from tests.vm.mill import count_healthy, deploy, serve_images

JOB_S = 25
MANIFEST = r"""
service "db" {
  image = "127.0.0.1:5000/postgres:v1"; port = 5432; singleton = true
  volume "db" { path = "/var/lib/postgresql/data"; size = "1Gi"; backup = false }
}
service "worker" {
  image = "127.0.0.1:5000/postgres:v1"; stop_timeout = "1h"
  entrypoint = ["sh", "-c", <<-END
    sql() { $BIN/psql -h db -U postgres -Atc "$1"; }
    trap 'sleep $(sql "table job"); sql "insert into results default values"; exit' INT
    sleep 9999 & wait
  END
  ]
}
service "web" {
  image = "127.0.0.1:5000/web:v1"; port = 3000; replicas = 2; cpu = 0.1; memory = "64M"
  health { path = "/health" }
  route "app.example.com" { path = "/" }
}
"""
CONTAINERS = 4
# A box shares the host's /usr, read-only.
MOUNT_USR = """
mkdir -p /var/usr /var/usr-work /var/lib/dpkg/{info,updates}
mount -t overlay usr -o lowerdir=/usr,upperdir=/var/usr,workdir=/var/usr-work /usr
systemctl daemon-reload
"""
INSTALL = "dpkg -i /var/mill.deb"


def main() -> int:
    """Run all steps and return 0, or return 3 if boxes cannot start on this host."""
    if box_skip_reason():
        print(f"no boxes: {box_skip_reason()}")
        return 3
    os.umask(0o022)
    with (
        tempfile.TemporaryDirectory(prefix="mill-shutdowns-") as name,
        create_boxes(directory := Path(name)) as (box,),
    ):
        _set_up(box, directory)
        for step in (
            _reboot,
            _remove_and_install,
            _reboot_with_endless_job,
            _upgrade_stopped_agent,
        ):
            step(box)
            print(f"passed: {step.__name__.strip('_')}", flush=True)
    return 0


def _set_up(box: SystemdBox, directory: Path) -> None:
    write_linked_release(directory / "site", directory / "package")
    with local_registry(box.disk_dir / "var/registry") as url:
        publish_demo_images(url)
        push_image(url, "postgres", "v1", build_postgres_image())
    address = f"address add {CONTROLLER_ADDRESS}/24 dev br0"
    subprocess.run(["ip", "-n", box.hub, *address.split()], check=True)
    box.power_on()
    next((directory / "site").rglob("*.deb")).rename(box.disk_dir / "var/mill.deb")
    (box.disk_dir / "var/lib/dpkg/status").write_bytes(Path("/var/lib/dpkg/status").read_bytes())
    box.run(MOUNT_USR + INSTALL)
    serve_images(box)
    box.run(f"mill init --advertise {box.address} --start")
    deploy(box, MANIFEST)
    _query(box, f"create table results (); create table job as select {JOB_S}")


def _reboot(box: SystemdBox) -> None:
    _check_site_serves_during_job(box, box.shut_down_for_reboot)
    _boot(box)
    _check_clean_return(box, saved_jobs=1)


def _remove_and_install(box: SystemdBox) -> None:
    _check_site_serves_during_job(box, lambda: box.run("dpkg -r mill"))
    assert box.run_unchecked("pgrep -x postgres").returncode == 1
    box.run(INSTALL)
    _check_clean_return(box, saved_jobs=2)


def _upgrade_stopped_agent(box: SystemdBox) -> None:
    box.run(f"systemctl stop mill; {INSTALL}")
    assert box.run_unchecked("systemctl is-active mill").stdout == "inactive\n"


def _reboot_with_endless_job(box: SystemdBox) -> None:
    _query(box, "drop table job; create table job as select 9999")
    box.run(
        "mkdir /etc/systemd/system/reboot.target.d; printf '[Unit]\\nJobTimeoutSec=100s\\n' "
        ">/etc/systemd/system/reboot.target.d/limit.conf; systemctl daemon-reload"
    )
    _check_site_serves_during_job(box, box.shut_down_for_reboot)
    _boot(box)
    _check_clean_return(box, saved_jobs=2)


def _boot(box: SystemdBox) -> None:
    box.power_off()
    box.power_on()
    box.run(MOUNT_USR + "systemctl start mill")


def _check_site_serves_during_job(box: SystemdBox, stop: Callable[[], object]) -> None:
    curl = ["curl", "-fs", "-m5", "--noproxy", "*", "-HHost:app.example.com", box.address]
    visit = ["nsenter", f"--net=/run/netns/{box.hub}", *curl]
    with ThreadPoolExecutor() as pool:
        started_at = time.monotonic()
        stopped = pool.submit(stop)
        while subprocess.run(visit, capture_output=True, check=False).returncode == 0:
            assert not stopped.done(), f"the site still serves: {stopped.result()}"
            time.sleep(0.2)  # the visitors' pace
        served_s = time.monotonic() - started_at
        stopped.result()
    print(f"served for {served_s:.0f} s of {time.monotonic() - started_at:.0f} s", flush=True)
    assert served_s > JOB_S


def _check_clean_return(box: SystemdBox, saved_jobs: int) -> None:
    box.wait_until(
        lambda: count_healthy(box) == CONTAINERS and _try_query(box, "select").returncode == 0
    )
    assert int(_query(box, "select count(*) from results")) == saved_jobs
    states = box.run("mill logs db --all --grep 'database system was'").splitlines()
    assert "was shut down at" in states[-1], states
    events = box.run("mill events")
    assert "planned" in events, events
    assert "disappeared" not in events, events


def _query(box: SystemdBox, statement: str) -> str:
    result = _try_query(box, statement)
    assert result.returncode == 0, result.stderr
    return result.stdout


def _try_query(box: SystemdBox, statement: str) -> subprocess.CompletedProcess[str]:
    psql = f'$BIN/psql -h 127.0.0.1 -U postgres -Atc "{statement}"'
    return box.run_unchecked(f"mill exec db -- sh -c '{psql}'")


if __name__ == "__main__":
    sys.exit(main())
