#!/usr/bin/env bash
# python.sh DIRECTORY: installs the Python of python.lock. The system's Python, or $PYTHON, only downloads it.
source scripts/common.sh
directory=$1
: "${PYTHON:=$(PATH=/usr/bin:$PATH command -v python3 || echo python3)}"

has_pip() { "$PYTHON" -c 'import ensurepip' 2>/dev/null; }
if ! has_pip && { [ "$(id -u)" = 0 ] || ! command -v "$PYTHON" >/dev/null; }; then
  bash scripts/packages.sh python3-venv ca-certificates
fi
"$PYTHON" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
  || fail "cannot download mill's Python with $("$PYTHON" --version 2>&1)
hint: set PYTHON to a Python 3.11 or newer"

echo "installing the Python of python.lock into $directory"
work=$(mktemp -d)
trap 'rm -rf "$work" "$directory.partial"' EXIT
if has_pip; then
  "$PYTHON" -m venv "$work/venv"
else
  # Debian's Python has no pip without python3-venv, which only root can install. Any user can download pip.
  apt=(apt-get -qq -o "Dir::State::Lists=$work" -o "Dir::Cache=$work")
  (cd "$work" && "${apt[@]}" update && "${apt[@]}" download python3-pip-whl && dpkg-deb -x ./*.deb .) >"$work/log" 2>&1 \
    || { cat "$work/log" >&2; fail "$PYTHON has no pip, and its download failed; install python3-venv"; }
  "$PYTHON" -m venv --without-pip "$work/venv"
  PYTHONPATH=$(echo "$work"/usr/share/python-wheels/pip-*.whl)
  export PYTHONPATH
fi
"$work/venv/bin/python" "${pip_install_locked[@]}" --no-compile -r <(print_locked py-rattler) \
  || fail "pip could not install py-rattler"
rm -rf "$directory.partial"
"$work/venv/bin/python" scripts/conda_forge.py python "$directory.partial" --prefix "$directory"
# Its own bytecode is for other file times. Without this, a user who cannot write here would compile at every start.
"$directory.partial/bin/python3" -I -m compileall -q -j0 -x /test/ "$directory.partial"/lib/python3.??
mv -T "$directory.partial" "$directory"
