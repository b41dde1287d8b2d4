#!/usr/bin/env bash
# install.sh [--optional] PACKAGE...: installs the Debian packages with packages.sh, then .venv from the lock files.
source scripts/common.sh

# Refuse a system that cannot work before anything is installed.
[ "$(uname -s)" = Linux ] || fail "mill's nodes need Linux, such as Debian 12 or 13; for the client and the package, see docs/reference/install.md"
[[ $(uname -m) =~ ^(x86_64|aarch64)$ ]] || fail "mill's nodes need an amd64 or arm64 processor, but this is $(uname -m)"
stamp=.venv/.installed
if [ ! -e $stamp ]; then
  free_kb=$(df --output=avail -k . | tail -n 1)
  [ "$free_kb" -ge $((3 * 1024 * 1024)) ] || fail "3 GB of free disk space is required, but only $((free_kb / 1024)) MB is available"
fi

bash scripts/packages.sh "$@"

# An agent may be running from .venv. So each Python has its own directory, and an earlier one stays with its packages.
python=.venv/python/$(sha256sum <python.lock | cut -c 1-12)
[ -d "$python" ] || bash scripts/python.sh "$python"

if ! cat python.lock requirements.lock | cmp -s - $stamp; then
  echo "installing the Python packages of requirements.lock into .venv (a minute the first time)"
  rm -f $stamp
  # venv keeps links that exist.
  for link in .venv/bin/python .venv/bin/python3 .venv/bin/python3.*; do
    [ ! -L "$link" ] || ln -sf "$PWD/$python/bin/python3" "$link"
  done
  "$python/bin/python3" -m venv .venv
  # pysyncobj has no wheel, so build it with the locked setuptools. By default pip uses the newest
  # setuptools, whose maintainers have announced that it will reject that package.
  { .venv/bin/python "${pip_install_locked[@]}" -r <(print_locked setuptools) \
    && .venv/bin/python "${pip_install_locked[@]}" --no-build-isolation -r requirements.lock; } \
    || fail "pip could not install requirements.lock"
  # Editable install: a .pth file points to this checkout.
  site=$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
  pwd > "$site/mill.pth"
  printf '#!%s/.venv/bin/python\nfrom reconciler.cli.program import main\nmain()\n' "$(pwd)" > .venv/bin/mill
  chmod +x .venv/bin/mill
  # Generate the parser tables once at install time, so that later processes start quickly.
  .venv/bin/python -c "from reconciler.language.read import warm_parser_cache; warm_parser_cache()"
  cat python.lock requirements.lock >$stamp
fi
.venv/bin/python debian/bytecode.py
