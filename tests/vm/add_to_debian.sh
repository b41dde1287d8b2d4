#!/bin/bash
# Installs a package of mill and the test's files in the image of install_debian.sh, in the same kind of namespaces.
set -euo pipefail
image=$1 mill_package=$2 extra_files=$3
root=$image.mount
mkdir "$root"
mount -o loop,noatime "$image" "$root"
in_image() { chroot "$root" env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive "$@"; }

# The guest has no route to Debian's mirror, and mill's dependencies are installed already.
: >"$root/etc/apt/sources.list"
touch "$root/root/mill.deb"
mount --bind -o ro "$mill_package" "$root/root/mill.deb"
mount -t proc proc "$root/proc"
in_image apt-get install -y -qq -o Dpkg::Use-Pty=0 -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= /root/mill.deb
umount "$root/proc" "$root/root/mill.deb"
rm "$root/root/mill.deb"

cp -r --remove-destination "$extra_files/." "$root"
in_image systemctl enable -q vm-network vm-test
umount "$root"
rmdir "$root"
