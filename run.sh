#!/usr/bin/env bash
# One command for everything: ./run.sh help
set -euo pipefail

checkout=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
# An environment that another program has made here under this name is left alone.
venv=$checkout/.venv
if [[ (-e $venv || -L $venv) && ! -f $venv/place ]]; then
    venv=$checkout/.venv-retinue
fi

# Settings of the caller's own Python and pip must not change ours; how to reach the packages is the caller's to say.
for name in "${!PYTHON@}" "${!PIP_@}"; do
    case $name in
    PYTHON | PIP_INDEX_URL | PIP_EXTRA_INDEX_URL | PIP_FIND_LINKS | PIP_NO_INDEX | PIP_TRUSTED_HOST) ;;
    PIP_CERT | PIP_CLIENT_CERT | PIP_PROXY | PIP_TIMEOUT | PIP_DEFAULT_TIMEOUT | PIP_RETRIES | PIP_CACHE_DIR) ;;
    *) unset "$name" ;;
    esac
done
export PIP_USER=0 PIP_DISABLE_PIP_VERSION_CHECK=1
# Every call of Python below has -P: without it, modules would be imported from the current directory, such as /tmp.

usage() {
    cat <<'TEXT'
./run.sh VERB, on a machine with Python 3.11 or newer and nothing else. The first call sets up .venv.

  start [NODE]              start the local cluster and its dashboard in the background, or what is missing of them
  stop [NODE]               stop them
  restart [NODE]            stop and start with the same data and the settings it was started with
  status [--json]           show the processes and the address of the dashboard; how far each follower is:
                            ./run.sh retinue status
  logs [NODE] [--follow]    print what the nodes wrote
  test [--long] [--containers]
                            linters, types, tests; with longer campaigns; with the compose file
  test PATH...              only the tests in these files; options of pytest work too: test tests/core -k quorum
  perf (or analyze) [OPTION...]
                            measure write latency at write quorum 1 to 5 and write a report (a minute or two)
  retinue ARGUMENT...       the retinue command itself, such as: ./run.sh retinue get color
                            more to measure: ./run.sh retinue lab --help, ./run.sh retinue lab throughput --quick
  help                      this text

start and restart read WRITE_QUORUM, MIN_DELAY, MAX_DELAY (milliseconds), DISTANCES (such as 1,2,20,40,90: near and far
followers), FOLLOWER_COUNT, PORT (the leader's, followers count up) and DATA_DIR from the environment, and every other
setting of docs/settings.md.
TEXT
}

fail() {
    printf 'run.sh: %s\n' "$1" >&2
    exit "${2:-1}"
}

find_python() {
    local candidate old=''
    for candidate in ${PYTHON:+"$PYTHON"} python3 python3.14 python3.13 python3.12 python3.11; do
        if "$candidate" -Pc 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
            if "$candidate" -Pc 'import ensurepip, venv' 2>/dev/null; then
                printf '%s\n' "$candidate"
                return
            fi
            old=$candidate
        fi
    done
    if [[ -n $old ]]; then
        fail "$old has no venv module: install it (on Debian: apt install python3-venv)." 2
    fi
    fail 'Python 3.11 or newer is needed: install it, or set PYTHON to its path.' 2
}

# What an installation depends on: the list, where the checkout is, and which Python the environment belongs to.
wanted_stamp() { # FILE
    printf '%s %s %s' "$(cksum <"$1")" "$checkout" "$(readlink -f "$venv/bin/python")"
}

is_installed() { # REQUIREMENTS
    [[ -x $venv/bin/python && -f $venv/$1.stamp && $(<"$venv/$1.stamp") == "$(wanted_stamp "$checkout/$1")" ]]
}

ensure_installed() { # REQUIREMENTS
    local python
    if is_installed "$1"; then
        return
    fi
    python=$(find_python)
    # The lock ends with the process that holds it, so a call that was killed leaves nothing behind.
    exec 9>>"$checkout/.venv.lock"
    "$python" -Pc 'import fcntl; fcntl.flock(9, fcntl.LOCK_EX)' || fail 'The file .venv.lock cannot be locked.'
    if ! is_installed "$1"; then
        install "$1" "$python"
        wanted_stamp "$checkout/$1" >"$venv/$1.stamp"
    fi
    exec 9>&-
}

install() { # REQUIREMENTS PYTHON
    local site problems
    printf 'Setting up %s from %s ...\n' "${venv##*/}" "$1" >&2
    # An environment belongs to its place and its Python: after a move of either it is made anew.
    if [[ ! -f $venv/place || $(<"$venv/place") != "$(wanted_stamp /dev/null)" ]]; then
        # With the file `place` in it from the first moment, it is known as ours, also if this call is killed.
        rm -rf "$venv" "$venv.new"
        mkdir "$venv.new"
        : >"$venv.new/place"
        mv "$venv.new" "$venv"
        "$2" -Pm venv "$venv" >&2 || {
            rm -rf "$venv"
            fail "$2 cannot make a virtual environment in $checkout: see above." 2
        }
    fi
    # The lists are complete. Resolving them again fails as soon as a new release somewhere asks for more.
    "$venv/bin/python" -Pm pip install --quiet --no-deps --require-hashes -r "$checkout/$1" >&2 ||
        fail 'The packages could not be installed: see above. If it was the network, try again.'
    problems=$("$venv/bin/python" -Pm pip check) || fail "$1 is not complete for this Python: $problems"
    site=$("$venv/bin/python" -Pc 'import sysconfig; print(sysconfig.get_path("purelib"))')
    printf '%s\n' "$checkout/src" >"$site/retinue-checkout.pth"
    wanted_stamp /dev/null >"$venv/place"
}

run_retinue() {
    ensure_installed requirements.txt
    case ${1:-} in
    lab | verify | bench) ensure_installed requirements-lab.txt ;;
    esac
    case " $* " in
    ' lab advice '* | ' lab loss '* | ' lab '*' --on'[\ =]*) ensure_installed requirements-engines.txt ;;
    esac
    exec "$venv/bin/python" -Pm retinue "$@"
}

run_for_cluster() {
    export DATA_DIR=${DATA_DIR:-${RETINUE_DATA_DIR:-$checkout/.retinue}}
    run_retinue "$@"
}

run_tests() {
    local option chosen=()
    for option in "$@"; do
        case $option in
        --long) export RETINUE_LONG=1 ;;
        --containers) export RETINUE_CONTAINERS=1 ;;
        *) chosen+=("$option") ;;
        esac
    done
    ensure_installed requirements.txt
    ensure_installed requirements-lab.txt
    ensure_installed requirements-dev.txt
    export PATH=$venv/bin:$PATH
    cd "$checkout"
    if ((${#chosen[@]})); then
        exec pytest "${chosen[@]}"
    fi
    echo '1 of 3: style, types and import rules'
    ruff check .
    ruff format --check .
    mypy
    lint-imports
    echo '2 of 3: the rules of replication, every branch of them'
    pytest -q -n 2 --cov --cov-report=term tests/core tests/scenarios
    echo '3 of 3: everything else, on real nodes too; some minutes'
    exec pytest -n 2 --durations=15 --ignore=tests/core --ignore=tests/scenarios
}

verb=${1:-help}
shift || true
case $verb in
start | stop | restart | logs) run_for_cluster "$verb" "$@" ;;
status) run_for_cluster nodes "$@" ;;
perf | analyze) run_retinue lab quorum --preset classic "$@" ;;
retinue) run_retinue "$@" ;;
test) run_tests "$@" ;;
help | -h | --help) usage ;;
*)
    usage >&2
    fail "There is no verb $verb." 2
    ;;
esac
