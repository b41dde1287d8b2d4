# Functions for the installation scripts, which run in the root of the checkout.
set -euo pipefail

fail() { echo "error: $1" >&2; exit 1; }

# Prints the entry of the package $1 in requirements.lock, with its hashes.
print_locked() { sed -n "/^$1==/,/^ *#/p" requirements.lock; }
pip_install_locked=(-m pip install -qq --disable-pip-version-check --no-deps --require-hashes)
