#!/bin/bash
# Installs Debian 12 directly into an empty ext4 image, and copies the kernel and initrd next to it.
# tests/vm/debian.py runs this in new mount and PID namespaces, so no mount or process outlives it.
set -euo pipefail
image=$1 architecture=$2 mirror=$3 packages=$4
root=$image.mount
mkdir "$root"
mount -o loop,noatime "$image" "$root"

# mill's package needs half of the inodes, so leave out everything that the test does not read.
excluded=(
  /usr/share/{doc,man,info,locale,lintian,bug,zoneinfo,bash-completion,zsh,perl,git-core,gitweb}/'*'
  '/usr/lib/*/gconv/*' '/usr/lib/*/perl/*' '/usr/lib/*/perl-base/unicore/lib/*'
  '/usr/share/icons/*' '/usr/share/mime/*' '/usr/share/X11/*' '/usr/share/vim/*'
)
mmdebstrap --mode=root --variant=apt --architectures="$architecture" --include="$packages" \
  --dpkgopt=force-unsafe-io --hook-dir=/usr/share/mmdebstrap/hooks/merged-usr \
  "${excluded[@]/#/--dpkgopt=path-exclude=}" \
  --essential-hook='mkdir -p "$1/etc/initramfs-tools/conf.d"; echo MODULES=list >"$1/etc/initramfs-tools/conf.d/small"' \
  --essential-hook='mkdir -p "$1/usr/share/initramfs-tools/modules.d"; printf "%s\n" virtio_pci virtio_blk virtio_console ext4 >"$1/usr/share/initramfs-tools/modules.d/disk"' \
  bookworm "$root" "$mirror"
mv "$root"/boot/vmlinuz-* "$image.kernel"
mv "$root"/boot/initrd.img-* "$image.initrd"

in_image() { chroot "$root" env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive "$@"; }

# Keep only the kernel modules that the machine or mill loads, and their dependencies.
kernel=$(ls "$root/lib/modules")
needed='virtio.*|ext4|crc32c.*|autofs4|overlay|loop|dummy|veth|tun|bridge|br_netfilter|wireguard|nf_.*|nft_.*|nfnetlink.*|.*_diag'
needed+='|vxlan|xt_.*|x_tables|ip6?t_.*|ip6?_tables|ip6?table_.*|xfrm_user|af_alg|algif_hash'
grep -E "^[^:]*/($needed)\.ko" "$root/lib/modules/$kernel/modules.dep" | tr -s ': ' '\n' | sort -u >"$image.modules"
(
  cd "$root/lib/modules/$kernel"
  find kernel -type f | grep -vxFf "$image.modules" | xargs rm
  find kernel -type d -empty -delete
)
in_image depmod "$kernel"

in_image systemctl disable -q docker-registry firewalld
umount "$root"
rmdir "$root"
