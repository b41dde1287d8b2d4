#!/usr/bin/env bash
# Installs the dependencies of the demo and tests on Debian or Ubuntu: apt packages, then .venv from the lock file.
# Exits with a one-line error if a requirement is not met.
# If BENCH_PACKAGES is set, installs only those packages, such as the extras for `make bench`.
set -euo pipefail

missing() { echo "error: $1" >&2; exit 1; }

# Refuse a system that cannot work before anything is installed.
[ "$(uname -s)" = Linux ] || missing "mill's nodes need Linux, such as Debian 12 or 13; for the client only, see docs/reference/install.md"
[[ $(uname -m) =~ ^(x86_64|aarch64)$ ]] || missing "mill's nodes need an amd64 or arm64 processor, but this is $(uname -m)"
command -v dpkg-query >/dev/null || missing "this needs a system with apt, such as Debian 12 or 13"
if command -v "${PYTHON:=python3}" >/dev/null; then
  "$PYTHON" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
    || missing "Python 3.11 or newer is needed, as in Debian 12 or 13, but $PYTHON is $("$PYTHON" --version 2>&1)"
fi
free_kb=$(df --output=avail -k . | tail -n 1)
[ "$free_kb" -ge $((3 * 1024 * 1024)) ] || missing "3 GB of free disk space is required, but only $((free_kb / 1024)) MB is available"

# Debian does not package BuildKit, so it is compiled unless it is already cached.
if [ -z "${BENCH_PACKAGES:-}" ] && ! command -v go >/dev/null && ! "$PYTHON" -m buildkitd.get --kept &>/dev/null; then
  PACKAGES="$PACKAGES golang-go"
fi
wanted=()
for package in ${BENCH_PACKAGES:-$PACKAGES}; do
  dpkg-query -W -f='${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || wanted+=("$package")
done
if [ ${#wanted[@]} -gt 0 ]; then
  [ "$(id -u)" = 0 ] || missing "root is needed to install ${wanted[*]}: run it with sudo"
  echo "installing ${wanted[*]}"
  # The packages' system services are not needed: tests start their own instances.
  # systemd would enable and start the servers, some on port 80, so mask their units before
  # installing them.
  for package in etcd-server nginx haproxy caddy postgresql redis-server; do
    unit=/etc/systemd/system/${package/etcd-server/etcd}.service
    if [[ " ${wanted[*]} " == *" $package "* && ! -e $unit ]]; then
      mkdir -p "${unit%/*}" && ln -sf /dev/null "$unit"
    fi
  done
  log=$(mktemp)
  { apt-get update -qq && DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 \
      apt-get install -y -qq --no-install-recommends "${wanted[@]}"; } >"$log" 2>&1 \
    || { tail -n 20 "$log" >&2; missing "apt-get could not install ${wanted[*]}"; }
  rm -f "$log"
fi
[ -z "${BENCH_PACKAGES:-}" ] || exit 0

[ -x .venv/bin/python ] || "$PYTHON" -m venv .venv || missing "cannot create .venv: check that python3-venv is installed"
echo "installing Python packages into .venv (a minute the first time)"
locked=(.venv/bin/python -m pip install -qq --disable-pip-version-check --no-deps --require-hashes)
# pysyncobj has no wheel, so build it with the locked setuptools. By default pip uses the newest
# setuptools, whose maintainers have announced that it will reject that package.
{ "${locked[@]}" -r <(sed -n '/^setuptools==/,/^ *#/p' requirements.lock) \
  && "${locked[@]}" --no-build-isolation --use-pep517 -r requirements.lock; } \
  || missing "pip could not install requirements.lock"
# Editable install: a .pth file points to this checkout.
site=$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
pwd > "$site/mill.pth"
printf '#!%s/.venv/bin/python\nfrom reconciler.cli.program import main\nmain()\n' "$(pwd)" > .venv/bin/mill
chmod +x .venv/bin/mill
"$PYTHON" -m buildkitd.get --into .venv/bin >/dev/null
# Generate the parser tables once at install time, so that later processes start quickly.
.venv/bin/python -c "from reconciler.language.read import warm_parser_cache; warm_parser_cache()"
