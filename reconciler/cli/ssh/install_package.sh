# Installs mill.deb from the directory $1, and removes that directory if all went well.
# It runs as a systemd unit, after the functions of apt_functions.sh.
update_package_lists
install_with_apt --reinstall --allow-downgrades --no-remove -o Dpkg::Options::=--force-confold "$1/mill.deb"
apt-mark hold mill
rm -r "$1"
