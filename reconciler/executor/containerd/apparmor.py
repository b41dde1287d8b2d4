"""The AppArmor profile of containers and build steps, on hosts that have AppArmor.

The seccomp profile rejects `socket(AF_ALG)` and `socket(AF_VSOCK)`. A 32-bit x86 program can create
the same sockets with `socketcall`, whose arguments are in memory, where seccomp cannot read them.
AppArmor checks the socket itself, whichever system call creates it.

The profile allows mounts, unlike Docker's: capabilities and seccomp already control them, and a
manifest with `SYS_ADMIN` must work the same on every host.
"""

from __future__ import annotations

import subprocess
import threading
from pathlib import Path

import structlog

log = structlog.get_logger()

PROFILE_NAME = "mill-container"
LOAD_TIMEOUT_S = 30.0

_RULES = f"""\
profile {PROFILE_NAME} flags=(attach_disconnected, mediate_deleted) {{
  # Namespaces, capabilities and seccomp limit these.
  capability,
  dbus,
  file,
  mount,
  network,
  pivot_root,
  ptrace,
  remount,
  signal,
  umount,
  unix,

  # The kernel's crypto API, and the hypervisor of a virtual machine.
  deny network alg,
  deny network vsock,

  # A container that may mount must not replace this profile.
  deny /sys/kernel/security/** w,
}}
"""


class AppArmor:
    """Detects AppArmor support and loads mill's container profile, on the host whose file system
    starts at `root`.

    `error` is the reason why the profile could not be loaded, or "".
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self._enabled = root / "sys/module/apparmor/parameters/enabled"
        self._profiles = root / "sys/kernel/security/apparmor/profiles"
        self._parser = root / "sbin/apparmor_parser"  # BuildKit looks for it at this path only
        self._abi = root / "etc/apparmor.d/abi/3.0"
        self._lock = threading.Lock()
        self._replaced = False
        self.error = ""

    def is_enabled(self) -> bool:
        """Return whether the kernel enforces AppArmor profiles."""
        try:
            return self._enabled.read_text().startswith("Y")
        except OSError:
            return False

    def is_apparmor_parser_missing(self) -> bool:
        """Return whether the kernel has AppArmor, but the program that loads profiles is absent."""
        return self.is_enabled() and not self._parser.exists()

    def profile_text(self) -> str:
        """Return the source text of mill's AppArmor profile for containers.

        The `abi` line fixes the meaning of the rules, which otherwise depends on the parser's
        version. Parsers before version 3 have neither the file nor the keyword.
        """
        return f"abi <abi/3.0>,\n\n{_RULES}" if self._abi.exists() else _RULES

    def ensure_profile_loaded(self) -> str:
        """Load the profile if necessary and return its name, or "" if this host cannot apply it.

        Blocks while the parser runs. Call it before every start: a reboot or `aa-remove-unknown`
        unloads the profile. A failure does not stop containers, so that upgrading a node that
        cannot load profiles, as inside LXC, causes no outage. `mill doctor` reports it.
        """
        if not self.is_enabled() or self.is_apparmor_parser_missing():
            return ""
        with self._lock:
            try:
                # The first call replaces the profile, which may be that of another version.
                if not (self._replaced and self._is_loaded()):
                    self._load()
            except (OSError, subprocess.SubprocessError) as error:
                stderr = error.stderr if isinstance(error, subprocess.CalledProcessError) else ""
                reason = " ".join((stderr or str(error)).split())[:300]
                if reason != self.error:
                    log.warning("apparmor_profile_not_loaded", reason=reason)
                self.error = reason
                return ""
            self._replaced = True
            self.error = ""
            return PROFILE_NAME

    def _is_loaded(self) -> bool:
        return f"{PROFILE_NAME} (enforce)" in self._profiles.read_text().splitlines()

    def _load(self) -> None:
        subprocess.run(
            [self._parser, "--replace", "--skip-cache"],
            input=self.profile_text(),
            text=True,
            capture_output=True,
            check=True,
            timeout=LOAD_TIMEOUT_S,
        )


HOST_APPARMOR = AppArmor()
