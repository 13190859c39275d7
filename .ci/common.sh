# Sourced by .ci/run and .ci/release. Installs what the tests need into a scratch directory, and defines the stages.
cd "$(dirname "${BASH_SOURCE[0]}")/.."

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
# PostgreSQL is installed there too, and does not run as root.
chmod 755 "$scratch"
export VENV="$scratch/venv"

# All stages of tests run even if one fails, so that one build shows every failure.
status=0
reports=()

step() {
  printf '\n==> %s (%ds)\n' "$*" "$SECONDS"
  echo "$SECONDS $*" >>"$scratch/stages"
}

# Runs a target of make with the slow tests' temporary directory.
slow_tests() {
  step "make $1"
  reports+=("$scratch/$1.xml")
  TMPDIR="$slow_files" make "$1" PYTEST_ARGS="--junitxml=$scratch/$1.xml --durations=10" || status=1
}

totals() {
  step "totals"
  "$VENV/bin/python" .ci/totals.py "$scratch/stages" "${reports[@]}" || status=1
}

# Programs that tests run, and their Debian packages. promtool comes with prometheus.
export PATH="$PATH:/usr/sbin"
missing=()
for entry in chromium chromium-headless-shell curl gcc haproxy ip:iproute2 nginx openssl pgbouncer prometheus ${further_programs-}; do
  command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
done
[[ " ${missing[*]-} " != *" gcc "* ]] || missing+=(libc6-dev)
if [ "${#missing[@]}" -gt 0 ]; then
  step "install ${missing[*]}"
  apt=(env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=120)
  [ "$(id -u)" = 0 ] || apt=(sudo "${apt[@]}")
  if ! { "${apt[@]}" update && "${apt[@]}" install -y --no-install-recommends "${missing[@]}"; } >"$scratch/apt.log" 2>&1; then
    tail -n 20 "$scratch/apt.log" >&2
    echo "apt-get could not install ${missing[*]}. Put them on the PATH and run this script again." >&2
    exit 1
  fi
fi

# uv installs the same locked versions as pip, several minutes sooner. Where uv is missing or fails, make uses pip.
step "install uv"
installer="$scratch/installer/bin/python"
if python3 -m venv "$scratch/installer" &&
  "$installer" -m pip install --quiet --disable-pip-version-check --only-binary=:all: uv==0.14.1; then
  export UV="$scratch/installer/bin/uv" UV_CACHE_DIR="$scratch/uv-cache"
fi

# A server that a test has killed syncs its whole file system, which stalls the commits of other tests for seconds.
# So the slow tests keep their files in memory, where there is room and programs may run. The others use the disk.
slow_files="${TMPDIR:-/tmp}"
if python3 -c 'import os; s = os.statvfs("/dev/shm"); assert s.f_bavail * s.f_frsize > 12e9 and not s.f_flag & os.ST_NOEXEC' 2>/dev/null &&
  in_memory=$(mktemp -d /dev/shm/XXXX); then
  trap 'rm -rf "$scratch" "$in_memory"' EXIT
  chmod 1777 "$in_memory"
  slow_files="$in_memory"
fi
