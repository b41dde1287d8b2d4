#!/usr/bin/env bash
# boot.sh HOME NAME ADDRESS CHECKOUT [TREE]: boots a test machine and waits for it; exits with 129 for a reboot.
# systemd runs in namespaces of its own, on this machine's kernel and cgroups. Without a TREE (a directory with
# a Debian root) it uses the host's programs and a copy of /etc. Everything it writes stays in HOME.
set -euo pipefail
home=$1 name=$2 address=$3 checkout=$4 tree=${5:-}
if [ "${6:-}" != inside ]; then
  for group in /sys/fs/cgroup/*/ /sys/fs/cgroup/; do
    [ -e "$group/cgroup.procs" ] || continue
    mkdir -p "$group$name"
    for file in cpuset.cpus cpuset.mems; do
      [ ! -e "$group$name/$file" ] || cat "$group$file" >"$group$name/$file" 2>/dev/null || true
    done
    echo $$ >"$group$name/cgroup.procs"
  done
  # The test machine must not change the host's clock or kernel modules.
  exec setpriv --pdeathsig KILL --bounding-set -sys_time,-sys_module -- \
    unshare -m -p -n -u -i -C --fork --kill-child "$0" "$home" "$name" "$address" "$checkout" "$tree" inside
fi

hostname "${name##*-}"
until ip link show host0 >/dev/null 2>&1; do sleep 0.05; done
ip link set lo up
ip link set host0 up
ip address add "$address/24" dev host0
mkdir -p "$home/root" "$home/var"
cd "$home/root"
if [ -n "$tree" ]; then
  mkdir -p "$home/upper" "$home/work"
  mount -t overlay box -o "lowerdir=$tree,upperdir=$home/upper,workdir=$home/work" .
  cd "$home/root"
  # containerd creates overlays in /var, so /var cannot be an overlay itself.
  [ -e "$home/var/lib" ] || cp -a "$tree/var/." "$home/var"
else
  mount --bind . .
  cd "$home/root"
  mkdir -p usr etc var root opt tmp mnt run dev proc sys
  mount --rbind /usr usr
  mount -o remount,bind,ro usr
  for link in bin sbin lib lib32 lib64; do [ ! -L "/$link" ] || ln -sfn "usr/$link" "$link"; done
  if [ ! -e etc/passwd ]; then
    cp -a /etc/. etc
    # Do not start the host's services or mount its disks.
    rm -rf etc/systemd/system/* etc/fstab etc/machine-id etc/init.d/* etc/rc?.d/*
    touch etc/machine-id
    mkdir -p "$home/var/lib/dpkg" "$home/var/log/journal" "$home/var/tmp" "$home/var/cache"
  fi
fi
hostname >etc/hostname
mount --bind "$home/var" var
if [ -z "$tree" ]; then
  # The checkout may be below /var, and its Python outside /usr.
  python_prefix=$("$checkout/.venv/bin/python" -IS -c 'import sys; print(sys.base_prefix)')
  for directory in "$checkout" "$python_prefix"; do
    [[ $directory/ != /usr/* ]] || continue
    mkdir -p ".$directory"
    mount --bind "$directory" ".$directory"
  done
fi
mount -t proc proc proc
# Kernel settings are shared with the host, so only the network namespace's are writable.
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sys sys
mount -t tmpfs -o mode=755 dev dev
for node in null zero full random urandom tty; do touch "dev/$node"; mount --bind "/dev/$node" "dev/$node"; done
mkdir dev/pts dev/shm dev/mqueue dev/net
[ ! -e /dev/net/tun ] || { touch dev/net/tun; mount --bind /dev/net/tun dev/net/tun; }
mount -t devpts -o newinstance,ptmxmode=0666,mode=0620,gid=5 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
mount -t tmpfs -o mode=755 run run
if ! grep -q ' - cgroup ' /proc/self/mountinfo; then
  mount -t cgroup2 cgroup2 sys/fs/cgroup
else
  mount -t tmpfs -o mode=755 cgroup sys/fs/cgroup
  while IFS=: read -r _ what _; do
    case $what in
      '') mkdir sys/fs/cgroup/unified; mount -t cgroup2 cgroup2 sys/fs/cgroup/unified ;;
      name=*) mkdir "sys/fs/cgroup/${what#name=}"; mount -t cgroup -o "none,$what" cgroup "sys/fs/cgroup/${what#name=}" ;;
      *) mkdir "sys/fs/cgroup/$what"; mount -t cgroup -o "$what" cgroup "sys/fs/cgroup/$what" ;;
    esac
  done </proc/self/cgroup
fi
mkdir -p mnt/old
pivot_root . mnt/old
exec chroot . /bin/sh -c 'umount -l /mnt/old; exec env -i container=box PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd'
