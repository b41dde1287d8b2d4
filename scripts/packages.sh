#!/usr/bin/env bash
# packages.sh [--optional] PACKAGE...: installs the Debian packages that no installed package provides.
# It removes no package, and neither starts nor enables a service.
# With --optional, it succeeds without installing anything if there is no apt, or the user is not root.
source scripts/common.sh
export LC_ALL=C

optional=false
[ "${1:-}" != --optional ] || { optional=true; shift; }
[ $# -gt 0 ] || exit 0
if ! command -v dpkg-query >/dev/null; then
  $optional || fail "cannot install $*: this needs a system with apt, such as Debian 12 or 13"
  exit 0
fi

provided=$(dpkg-query -W -f='${db:Status-Status} ${Package}, ${Provides}\n' | sed -nE 's/^(installed|triggers-\w+) //p' | tr -s ', ' '\n')
wanted=()
for package in $(printf '%s\n' "$@" | sort -u); do
  grep -qxF "$package" <<<"$provided" || wanted+=("$package")
done
[ ${#wanted[@]} -gt 0 ] || exit 0
if [ "$(id -u)" != 0 ]; then
  $optional || fail "root is needed to install ${wanted[*]}: run it with sudo"
  echo "continuing without these Debian packages, which only root can install: ${wanted[*]}"
  exit 0
fi

log=$(mktemp)
trap 'rm -f "$log"' EXIT
# Ends this script if apt stays locked.
run_apt() { bash scripts/apt.sh "$@" >"$log" || { [ $? != 75 ] || exit 1; return 1; }; }
apt_install() {
  run_apt install -y -q --no-install-recommends -o APT::Get::AutomaticRemove=false "$@" "${wanted[@]}" \
    || { tail -n 20 "$log" >&2; fail "apt-get could not install ${wanted[*]}"; }
}
list_planned() { sed -nE "s/$1.*/\\1/p" "$log" | xargs; }

echo "installing Debian packages, without starting or enabling their services: ${wanted[*]}"
# One unreachable repository of another vendor fails the update, but not the installation.
run_apt update -qq || tail -n 5 "$log" >&2
# A simulation takes no lock, and would see another installation half done.
run_apt check || true
apt_install --simulate
removed=$(list_planned '^[RP][a-z]{3} ([^ ]+) \[') # Remv or Purg
[ -z "$removed" ] || fail "nothing was installed, because apt would remove $removed
hint: use another machine, or remove $removed yourself and try again"
upgraded=$(list_planned '^Inst ([^ ]+) \[')
[ -z "$upgraded" ] || echo "they need newer versions of: $upgraded"

# The packages' scripts find no-services/ first. Unlike masks or a policy-rc.d, that leaves nothing behind if it is interrupted.
scripts/no-services/invoke-rc.d || fail "cannot keep services from starting: make the files in scripts/no-services executable"
MILL_NEW_PACKAGES=$(list_planned '^Inst ([^ ]+) \(') DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 \
  apt_install --no-remove -o "DPkg::Path=$PWD/scripts/no-services:/usr/sbin:/usr/bin:/sbin:/bin"
