"""Detect host software that is missing or outdated, such as BuildKit or runc. `mill doctor` lists
it, and no alarm is raised.
"""

from __future__ import annotations

import threading

from reconciler.executor.builds.sandbox import (
    INSTALL_BUILDKIT_COMMAND,
    awaits_buildkitd,
    find_buildkitd,
    list_missing_build_packages,
)
from reconciler.executor.containerd.apparmor import HOST_APPARMOR, AppArmor
from reconciler.executor.rpc.messages import MachineFault
from reconciler.net.ipv6_addresses import is_ipv6_enabled
from reconciler.node.runc_fixes import check_runc
from reconciler.util.clock import Clock

MAX_RESULT_AGE_S = 10.0
"""How soon the cluster learns that software was installed or removed."""


class OptionalFeatureCache:
    """Caches the missing optional features, because every heartbeat reports them and the search
    takes over a hundred system calls. It may run a program, so a thread refreshes the result.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._expires_at = clock.monotonic() + MAX_RESULT_AGE_S
        self._missing = find_missing_optional_features()

    def list_missing(self) -> tuple[MachineFault, ...]:
        """Return a recent result of `find_missing_optional_features`."""
        if (now := self._clock.monotonic()) >= self._expires_at:
            self._expires_at = now + MAX_RESULT_AGE_S
            threading.Thread(target=self._refresh, daemon=True).start()
        return self._missing

    def _refresh(self) -> None:
        self._missing = find_missing_optional_features()


def find_missing_optional_features(apparmor: AppArmor = HOST_APPARMOR) -> tuple[MachineFault, ...]:
    """Return this machine's missing optional features, such as image builds and AppArmor, with
    their fixes.
    """
    advisories = []
    if find_buildkitd() is None and not awaits_buildkitd():
        advisories.append(
            MachineFault(
                "build", "cannot build images: BuildKit is not installed", INSTALL_BUILDKIT_COMMAND
            )
        )
    if packages := " ".join(list_missing_build_packages()):
        advisories.append(
            MachineFault(
                "build", f"cannot build images without {packages}", f"apt-get install {packages}"
            )
        )
    unconfined = "containers start without their AppArmor profile"
    if apparmor.is_apparmor_parser_missing():
        advisories.append(
            MachineFault(
                "apparmor", f"{unconfined}: apparmor_parser is missing", "apt-get install apparmor"
            )
        )
    elif apparmor.error:
        advisories.append(MachineFault("apparmor", f"{unconfined}: {apparmor.error}"))
    if not is_ipv6_enabled():
        advisories.append(
            MachineFault(
                "ipv6",
                "IPv6 is disabled in the kernel, so the ingress serves only IPv4: create no AAAA "
                "record for this machine",
            )
        )
    if outdated_runc := check_runc():
        advisories.append(outdated_runc)
    return tuple(advisories)
