# Installs mill.deb from the directory $1, and removes that directory if all went well.
# It runs as a systemd unit, after the functions of apt_functions.sh.
update_package_lists

# A first installation names mill's recommended packages, which builds need and some images turn off.
# Those of its dependencies stay out, because they may include a kernel.
extras=''
if ! dpkg -s mill >/dev/null 2>&1; then
  for name in $(dpkg-deb --field "$1/mill.deb" Recommends | tr -d ,); do
    if apt-get --simulate install "$name" 2>/dev/null | grep -q "^Inst $name "; then extras="$extras $name"; fi
  done
fi
install_with_apt --reinstall --allow-downgrades --no-remove --no-install-recommends \
  -o Dpkg::Options::=--force-confold "$1/mill.deb" $extras
apt-mark hold mill
rm -r "$1"
