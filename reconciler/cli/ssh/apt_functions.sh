# Functions for the installation over SSH, and for the install script of an apt repository.
fail() {
  printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
  exit 1
}

# On a new server, the first automatic update may hold apt's locks. apt-get waits for dpkg's lock, but not for that of
# the package lists.
update_package_lists() {
  for _ in $(seq 60); do
    if output=$(LC_ALL=C apt-get update 2>&1); then
      printf '%s\n' "$output"
      return 0
    fi
    case $output in
      *'Could not get lock'*) echo "mill: waiting for another apt process"; sleep 5 ;;
      *) break ;;
    esac
  done
  printf '%s\n' "$output" >&2
  fail "cannot update the package lists" "correct the error above, then run the command again"
}

install_with_apt() {
  DEBIAN_FRONTEND=noninteractive apt-get install -y -o DPkg::Lock::Timeout=300 --allow-change-held-packages "$@"
}
