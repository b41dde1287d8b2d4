# The build sandbox's first process. It has private namespaces, so its mounts and children exit with it.
#
# Arguments: the sandbox directory, its disk image, and the path of buildkitd.
#
# buildkitd processes untrusted input and runs git on it, so it gets a separate root that contains
# only programs and the sandbox directory.
set -e
work=$1 disk=$2 program=$3

mount --make-rprivate /
root=$work/root
mkdir "$root"
mount -t tmpfs -o mode=755 none "$root"
cd "$root"
mkdir -p build dev etc old proc run sys var
ln -s /build/mnt/tmp tmp
ln -s /build/mnt/tmp var/tmp # large, so not in memory
see() { # expose a host file or directory read-only
  if [ -L "/$1" ]; then
    cp -P "/$1" "$1"
  elif [ -d "/$1" ]; then
    mkdir -p "$1"
    mount --bind "/$1" "$1"
    mount -o remount,bind,ro "$1"
  elif [ -e "/$1" ]; then
    cp "/$1" "$1"
  fi
}
for name in usr bin sbin lib lib32 lib64 libx32 etc/alternatives etc/ca-certificates etc/group \
  etc/hosts etc/ld.so.cache etc/nsswitch.conf etc/passwd etc/pki etc/ssl; do
  see "$name"
done
mount --bind /dev dev
mount --rbind /sys sys
mount -t proc proc proc
mount --bind "$work" build
mount -o loop,nobarrier,discard "$disk" build/mnt
touch build/buildkitd
mount --bind "$(readlink -f "$program")" build/buildkitd
cp build/resolv.conf etc/
pivot_root . old
umount -l /old
cd /build

# `discard` returns space to the host as files are deleted. This returns what older versions freed.
(sleep 5 && /sbin/fstrim mnt) >/dev/null 2>&1 &

mkdir -p mnt/tmp
chmod 1777 mnt/tmp
# Not /tmp: BuildKit mounts a single file only if its path contains no symlink.
export TMPDIR=/build/mnt/tmp HOME=/build/mnt/tmp
exec /build/buildkitd --config /build/buildkitd.toml
