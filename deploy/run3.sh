#!/usr/bin/env bash
# Runs `trimq cluster` from a checkout: installs trimq into .venv, and keeps the cluster in .run3.
#
#   deploy/run3.sh [up] [--groups 3] [--dir DIR] [--base-port N] [--flush sync|async] [--no-demo]
#   deploy/run3.sh down | status [--json] | logs [NODE] | wipe
#   deploy/run3.sh kill NODE|leader [--group G]
#   deploy/run3.sh stop NODE | start NODE | pause NODE | resume NODE
#   deploy/run3.sh drill [--rounds 20] [--fault kill|pause|restart|partition|disk-full|...] [--json]
#   deploy/run3.sh drill --jobs [--deployments 4] [--kills 4] [--outages 1] [--json]
set -eu
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
python="$here/../.venv/bin/python"
for argument in "$@"; do
  if [ "$argument" = --help ] || [ "$argument" = -h ]; then
    # Don't install for --help. Show the full help if trimq is installed, otherwise the comment above.
    "$python" -m trimq cluster --root "$here/.." "${@/#-h/--help}" 2>/dev/null || sed -n '2,/^set /s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"
    exit 0
  fi
done
. "$here/setup-venv.sh"
setup_venv run
exec "$python" -m trimq cluster --root "$here/.." "$@"
