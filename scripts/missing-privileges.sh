#!/usr/bin/env bash
# Prints, in one line, what this process lacks to run containers, or nothing. It needs no installed package.
[ "$(uname -s)" = Linux ] || { echo Linux; exit; }
[ "$(id -u)" = 0 ] || { echo root; exit; }

missing=
unshare --mount --propagation unchanged --net --pid --uts --ipc --fork true 2>/dev/null || missing+=", namespaces (CAP_SYS_ADMIN)"
unshare --mount mount -t tmpfs tmpfs /tmp 2>/dev/null || missing+=", mounts"
cap_net_admin=12
(( 0x$(sed -n 's/^CapEff:\s*//p' /proc/self/status) >> cap_net_admin & 1 )) || missing+=", network settings (CAP_NET_ADMIN)"
[ -w /sys/fs/cgroup/cgroup.procs ] || [ -w /sys/fs/cgroup/memory/cgroup.procs ] || missing+=", writable cgroups"
echo "${missing#, }"
