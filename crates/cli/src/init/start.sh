#!/bin/sh
# Runs this node until Ctrl-C, with its data in this folder. Arguments are further flags.
set -eu
program=$(command -v conclave) || { echo "start: put the program conclave on the PATH" >&2; exit 1; }
program=$(realpath "$program")
cd "$(dirname "$0")"
set -a
CONCLAVE_DATA_DIR=${CONCLAVE_DATA_DIR:-data}
# An editor may have added a byte order mark and carriage returns.
settings=$(sed -e "1s/^$(printf '\357\273\277')//" -e "s/$(printf '\r')\$//" conclave.env)
eval "$settings"
exec "$program" "$@"
