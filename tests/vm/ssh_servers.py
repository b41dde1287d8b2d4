"""Empty servers with systemd and sshd, and a laptop that reaches them, all in namespaces.

Server N has the private address 10.99.0.N, which the laptop cannot reach, and the public address
198.51.100.N. The first server is behind NAT, and does not know its public address. The servers
share this host's programs, and so have all of mill's dependencies. They reach nothing but each
other and the laptop.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.vm.boxes import ROOT, SystemdBox, create_boxes

LAPTOP_ADDRESS = "198.19.0.2"
SUDO_PASSWORD = "it's $ecret"
COMMAND_TIMEOUT_S = 1200
CONNECT_LAPTOP = f"""
ip netns add $laptop
ip -n $laptop link set lo up
ip -n $laptop link add eth0 up type veth peer name uplink netns $hub
ip -n $laptop address add {LAPTOP_ADDRESS}/24 dev eth0
ip -n $hub address add 198.19.0.1/24 dev uplink
ip -n $hub link set uplink up
ip -n $laptop route add 198.51.100.0/24 via 198.19.0.1
ip -n $laptop route add unreachable 10.99.0.0/24
ip -n $hub address add 10.99.0.254/24 dev br0
ip -n $hub address add 198.51.100.254/24 dev br0
nsenter --net=/run/netns/$hub sh -ec '
echo 1 >/proc/sys/net/ipv4/ip_forward
nft "add table ip provider
add chain ip provider in {{ type nat hook prerouting priority dstnat; }}
add chain ip provider out {{ type nat hook postrouting priority srcnat; }}
add rule ip provider in ip daddr 198.51.100.1 dnat to 10.99.0.1
add rule ip provider out ip saddr 10.99.0.1 oif uplink snat to 198.51.100.1"'
"""
PREPARE_SERVER = f"""
set -e
mkdir -p /var/usr /var/usr-work /var/lib/dpkg/{{info,updates}} /var/lib/apt/lists /var/log/apt
mount -t overlay usr -o lowerdir=/usr,upperdir=/var/usr,workdir=/var/usr-work /usr
rm -rf /etc/apt/{{sources.list,sources.list.d,apt.conf.d}} /etc/resolv.conf
mkdir -p /run/sshd /etc/apt/{{apt.conf.d,sources.list.d}} /root/.ssh
dpkg-query -W -f '/var/lib/dpkg/info/${{binary:Package}}.list ' | xargs touch
echo 1 >/var/lib/dpkg/info/format
echo nameserver {LAPTOP_ADDRESS} >/etc/resolv.conf
echo 127.0.1.1 $(hostname) >>/etc/hosts
mknod /dev/loop-control c 10 237
for number in $(seq 0 63); do mknod /dev/loop$number b 7 $number; done
useradd -m -s /bin/bash -G sudo ada
echo ada:{shlex.quote(SUDO_PASSWORD)} | chpasswd
install -D /var/key.pub /home/ada/.ssh/authorized_keys
cp /var/key.pub /root/.ssh/authorized_keys
ssh-keygen -q -t ed25519 -N '' -f /root/host-key
systemd-run -q --unit test-sshd /usr/sbin/sshd -D -f /dev/null -h /root/host-key -o StrictModes=no
"""
CLOSE_FIREWALL = """nft 'add table inet filter
add chain inet filter input { type filter hook input priority 0; policy drop; }
add rule inet filter input ct state established,related accept
add rule inet filter input iif lo accept
add rule inet filter input tcp dport 22 accept'"""
SSH_CONFIG = """\
IdentityFile {home}/key
UserKnownHostsFile {home}/known_hosts
StrictHostKeyChecking accept-new
"""


@dataclass
class Laptop:
    """A user's computer, with its own network, home directory and SSH configuration."""

    netns: Path
    home: Path

    def build_argv(self, script: str) -> list[str]:
        """Return a command that runs a shell script on the laptop."""
        return [str(self.home / "bin/on-laptop"), "bash", "-c", script]

    def run_unchecked(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script and print its output."""
        print(f"$ {script}", flush=True)
        result = subprocess.run(
            self.build_argv(script),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        print(result.stdout, result.stderr, sep="", flush=True)
        return result

    def run(self, script: str) -> str:
        result = self.run_unchecked(script)
        assert result.returncode == 0, f"{script}: {result.returncode}\n{result.stderr}"
        return result.stdout

    def run_on_terminal(self, script: str, *dialogue: tuple[str, str]) -> str:
        """Run a script on a terminal, answer its prompts in order, and return its output."""
        argv = self.build_argv(f"TERM=xterm script -qec {shlex.quote(script)} /dev/null")
        output = ""
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as terminal:
            for prompt, answer in dialogue:
                start = len(output)
                while prompt not in output[start:]:
                    data = terminal.stdout.read1()
                    assert data, f"no prompt {prompt!r} in:\n{output}"
                    output += data.decode()
                terminal.stdin.write(f"{answer}\n".encode())
                terminal.stdin.flush()
            output += terminal.stdout.read().decode()
        print(output, flush=True)
        assert terminal.returncode == 0, output
        return output

    @contextlib.contextmanager
    def start(self, script: str) -> Iterator[subprocess.Popen[str]]:
        """Start a script in a process group of its own, with all its output in one pipe."""
        print(f"$ {script} &", flush=True)
        with subprocess.Popen(
            self.build_argv(f"exec {script}"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                yield process
            finally:
                process.kill()


def read_until(process: subprocess.Popen[str], text: str) -> None:
    """Print a process's lines until one contains `text`."""
    for line in process.stdout:
        print(line, end="", flush=True)
        if text in line:
            return
    raise AssertionError(f"the command ended without {text!r}")


def cut_ssh_connections(server: SystemdBox) -> None:
    """End the server's SSH sessions and their commands, but not sshd."""
    server.run(
        "sshd=$(systemctl show --value -p MainPID test-sshd); "
        "cat /sys/fs/cgroup/{systemd,}/system.slice/test-sshd.service/cgroup.procs | "
        "grep -vx $sshd | xargs kill -9 || true"
    )


@contextlib.contextmanager
def create_servers(directory: Path, count: int) -> Iterator[tuple[Laptop, Sequence[SystemdBox]]]:
    """Yield a laptop and running servers, and remove them afterwards."""
    umask = os.umask(0o022)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(os.umask, umask)
        servers = cleanup.enter_context(create_boxes(directory, count))
        hub = servers[0].hub
        cleanup.callback(subprocess.run, ["ip", "netns", "del", f"{hub}-laptop"], check=False)
        script = f"hub={hub} laptop={hub}-laptop{CONNECT_LAPTOP}"
        subprocess.run(["sh", "-ec", script], check=True)
        laptop = Laptop(Path(f"/run/netns/{hub}-laptop"), directory / "laptop")
        _write_home(laptop)
        for number, server in enumerate(servers, 1):
            _boot(server, number, laptop.home / "key.pub")
        try:
            yield laptop, servers
        except AssertionError:
            for server in servers:
                print(server.run_unchecked("journalctl --no-pager -u mill -n 150").stdout)
            raise


def _write_home(laptop: Laptop) -> None:
    """Write the laptop's files. ssh ignores HOME, so a script passes its configuration."""
    home = laptop.home
    (home / "bin").mkdir(parents=True)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / "key"], check=True)
    (home / "ssh_config").write_text(SSH_CONFIG.format(home=home))
    scripts = {
        "ssh": f'exec {shutil.which("ssh")} -F {home}/ssh_config "$@"',
        "on-laptop": f"unset ${{!MILL_@}} ${{!XDG_@}} SSH_AUTH_SOCK; cd {home}\n"
        f"export HOME={home} PATH={home}/.local/bin:{home}/bin:{ROOT}/.venv/bin:$PATH\n"
        f'exec nsenter --net={laptop.netns} -- "$@"',
    }
    for name, script in scripts.items():
        (home / "bin" / name).write_text(f"#!/bin/bash\n{script}\n")
        (home / "bin" / name).chmod(0o755)


def _boot(server: SystemdBox, number: int, public_key: Path) -> None:
    server.power_on()
    shutil.copy(public_key, server.disk_dir / "var/key.pub")
    shutil.copy("/var/lib/dpkg/status", server.disk_dir / "var/lib/dpkg/status")
    if number == 1:
        server.run("ip route add default via 10.99.0.254")
    else:
        server.run(f"ip address add 198.51.100.{number}/24 dev host0")
        server.run("ip route add default via 198.51.100.254")
    server.run(PREPARE_SERVER)
    server.wait_until(lambda: ":22 " in server.run("ss -ltn"))
