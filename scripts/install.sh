#!/usr/bin/env bash
# install.sh [--optional] PACKAGE...: installs the Debian packages with packages.sh, then .venv from the lock file.
source scripts/common.sh

# Refuse a system that cannot work before anything is installed.
[ "$(uname -s)" = Linux ] || fail "mill's nodes need Linux, such as Debian 12 or 13; for the client only, see docs/reference/install.md"
[[ $(uname -m) =~ ^(x86_64|aarch64)$ ]] || fail "mill's nodes need an amd64 or arm64 processor, but this is $(uname -m)"
if command -v "$PYTHON" >/dev/null; then
  "$PYTHON" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
    || fail "Python 3.11 or newer is needed, as in Debian 12 or 13, but $PYTHON is $("$PYTHON" --version 2>&1)"
fi
stamp=.venv/.installed
if [ ! -e $stamp ]; then
  free_kb=$(df --output=avail -k . | tail -n 1)
  [ "$free_kb" -ge $((3 * 1024 * 1024)) ] || fail "3 GB of free disk space is required, but only $((free_kb / 1024)) MB is available"
fi

packages=("$@")
[ -x .venv/bin/pip ] || [ "$(id -u)" != 0 ] || "$PYTHON" -c 'import ensurepip' 2>/dev/null || packages+=(python3-venv)
bash scripts/packages.sh "${packages[@]}"

! cmp -s requirements.lock $stamp || exit 0
echo "installing the Python packages of requirements.lock into .venv (a minute the first time)"
create_venv .venv
locked=(.venv/bin/python -m pip install -qq --disable-pip-version-check --no-deps --require-hashes)
# pysyncobj has no wheel, so build it with the locked setuptools. By default pip uses the newest
# setuptools, whose maintainers have announced that it will reject that package.
{ "${locked[@]}" -r <(sed -n '/^setuptools==/,/^ *#/p' requirements.lock) \
  && "${locked[@]}" --no-build-isolation --use-pep517 -r requirements.lock; } \
  || fail "pip could not install requirements.lock"
# Editable install: a .pth file points to this checkout.
site=$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
pwd > "$site/mill.pth"
printf '#!%s/.venv/bin/python\nfrom reconciler.cli.program import main\nmain()\n' "$(pwd)" > .venv/bin/mill
chmod +x .venv/bin/mill
# Generate the parser tables once at install time, so that later processes start quickly.
.venv/bin/python -c "from reconciler.language.read import warm_parser_cache; warm_parser_cache()"
cp requirements.lock $stamp
