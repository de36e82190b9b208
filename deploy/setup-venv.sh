# Sourced by run3.sh and tests/run.sh: creates .venv next to pyproject.toml and installs trimq into it.
# Needs only Python 3.11+. If that Python cannot create a virtual environment, it reports what to install.
# Usage: setup_venv [dev]      ("dev" adds the tools that the tests need)

find_python() {
  local candidate
  for candidate in "${TRIMQ_PYTHON:-}" python3.13 python3.12 python3.11 python3 python3.14 python3.15 python; do
    [ -n "$candidate" ] && command -v "$candidate" >/dev/null 2>&1 || continue
    if "$candidate" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
      printf '%s\n' "$candidate"
      return 0
    fi
  done
  echo "trimq needs Python 3.11 or newer; none was found on PATH. Install it, or set TRIMQ_PYTHON to its path." >&2
  return 1
}

make_venv() {
  local python=$1 venv=$2
  if "$python" -c 'import ensurepip' 2>/dev/null; then
    "$python" -m venv "$venv"
  elif command -v uv >/dev/null 2>&1; then
    uv venv --quiet --seed --python "$python" "$venv"
  elif "$python" -m virtualenv --version >/dev/null 2>&1; then
    "$python" -m virtualenv --quiet --python "$python" "$venv"
  elif "$python" -m pip --version >/dev/null 2>&1; then
    "$python" -m venv --without-pip "$venv" && "$python" -m pip --python "$venv/bin/python" install --quiet pip
  else
    echo "This Python has neither ensurepip nor pip. On Debian and Ubuntu: apt install python3-venv; then run this again." >&2
    return 1
  fi
}

# Creates .venv, or reuses an existing one. That may be the user's own, so it is never deleted.
take_venv() {
  local venv=$1 python
  if [ ! -e "$venv" ]; then
    python=$(find_python) || return 1
    echo "Creating .venv with $python ..." >&2
    make_venv "$python" "$venv" || return 1
  elif ! "$venv/bin/python" -c '' 2>/dev/null; then
    echo "$venv has no working Python. Remove that folder, then run this again." >&2
    return 1
  fi
  python=$venv/bin/python
  "$python" -m pip --version >/dev/null 2>&1 || # `uv venv` does not install pip
    "$python" -m ensurepip >/dev/null 2>&1 ||
    uv pip install --quiet --python "$python" pip 2>/dev/null || {
    echo "$venv has no pip. Install it there, or remove that folder; then run this again." >&2
    return 1
  }
}

# Byte-compiles the checkout's changed files, as pip does for a wheel. Otherwise, with PYTHONDONTWRITEBYTECODE set, every
# node would compile about 300 files at each start (0.4 s of CPU per node).
compile_sources() {
  (cd "$1" && .venv/bin/python -m compileall -q broker raft namesrv trimq) || true
}

# A stamp file records what is installed. Switching to "dev", or changing pyproject.toml, setup.py or a compiled module,
# triggers a reinstall.
setup_venv() {
  local want=${1:-run} root venv stamp sum
  root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
  venv="$root/.venv" stamp="$root/.venv/.trimq-installed"
  sum="$(cat "$root/pyproject.toml" "$root/setup.py" "$root"/trimq/message/_fast.{pxd,pyx} "$root/trimq/wire/_json.pxd" \
    "$root"/broker/auth/fast_login.pyx "$root"/broker/log/fast_path.pyx "$root"/broker/store/disk_thread.pyx | cksum) $root"
  if [ -x "$venv/bin/python" ] && [ -f "$stamp" ]; then
    if [ "$(cat "$stamp")" = "$sum dev" ] || [ "$(cat "$stamp")" = "$sum $want" ]; then
      compile_sources "$root"
      return 0
    fi
  fi
  take_venv "$venv" || return 1
  echo "Installing trimq into .venv ..." >&2
  # --group needs pip 25.1, and a fresh venv may have an older one.
  "$venv/bin/python" -m pip install -qq --disable-pip-version-check --upgrade 'pip>=25.1' || return 1
  if [ "$want" = dev ]; then
    (cd "$root" && "$venv/bin/python" -m pip install -qq --disable-pip-version-check --editable . --group dev) || return 1
  else
    (cd "$root" && "$venv/bin/python" -m pip install -qq --disable-pip-version-check --editable .) || return 1
  fi
  [ -n "${TRIMQ_PURE:-}" ] ||
    "$venv/bin/python" -c 'import trimq.message._fast, broker.auth.fast_login, broker.log.fast_path, broker.store.disk_thread' 2>/dev/null ||
    echo "A C compiler or the Python headers are missing, so trimq will run more slowly, without its compiled modules." >&2
  compile_sources "$root"
  printf '%s\n' "$sum $want" > "$stamp"
}
