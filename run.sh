#!/usr/bin/env bash
# Entry point for setup, the local cluster, tests and measurements: ./run.sh help
# It keeps to bash 3.2 and to options that BSD's tools have too, for macOS.
if [ -z "${BASH_VERSION:-}" ]; then # as with `sh run.sh`
    command -v bash >/dev/null && exec bash "$0" "$@"
    echo 'run.sh: This script needs bash: install it, and run ./run.sh again.' >&2
    exit 2
fi
set -euo pipefail

# The absolute path of a file, without symbolic links; nothing if the file is missing.
real_path() ( # FILE
    unset CDPATH
    file=$1
    [[ -e $file ]] || return 0
    while cd -P -- "$(dirname -- "$file")" && file=${file##*/} && [[ -L $file ]]; do
        file=$(readlink -- "$file")
    done
    printf '%s\n' "${PWD%/}/$file"
)

checkout=$(dirname "$(real_path "${BASH_SOURCE[0]}")")
# A .venv that another program created is left alone.
venv=$checkout/.venv
if [[ (-e $venv || -L $venv) && ! -f $venv/place ]]; then
    venv=$checkout/.venv-retinue
fi
fetched=$checkout/.venv-python

# Ignore the caller's Python and pip settings, except those that configure access to the package index.
for name in ${!PYTHON*} ${!PIP_*}; do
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
./run.sh SUBCOMMAND. Needs only Python. The first call sets up .venv, and fetches Python 3.15 if yours is 3.11 to 3.13.

  start [NODE]              start the local cluster, its dashboard and its Redis proxy in the background, or those
                            of their processes that are stopped
  stop [NODE]               stop them
  restart [NODE]            stop and start with the same data and settings
  status [--json]           show the processes, the cluster's state and the URLs of the dashboard and the proxy, or
                            else the cluster that serves PORT; for replication lag: ./run.sh retinue status
  logs [NODE] [--follow]    print the nodes' logs; `logs proxy` prints the proxy's
  backup FILE               save all keys to a file, and verify it; a name that ends in .gz is compressed
  restore FILE              start a new local cluster from such a file
  test                      linters, type check and the main tests, in about four minutes
  test --all                also the tests that need more packages, programs or time (a quarter of an hour)
  test --long, test --containers
                            like --all, with the slow tests and the campaigns (hours), or with the Compose tests
  test --share K/N          only the K-th of N parts of the slow tests; with --long, of all tests
  test --quick              the linter and the tests of the protocol, the store and the main requests, within a minute
  test PATH...              only the tests in these files; options of pytest work too: test tests/core -k quorum
  test tests/test_integration.py [--url URL]
                            the integration test, on a cluster of its own or on a running one; it needs only pytest
  perf (or analyze) [OPTION...]
                            measure write latency at write quorum 1 to 5, compare the replicas, and write a report with
                            the plot and the race (a minute or two); it reads MIN_DELAY, MAX_DELAY and DISTANCES
  check DIR...              find what is wrong with solutions of the exercise (needs Docker; a few minutes each)
  retinue ARGUMENT...       the retinue command itself, such as: ./run.sh retinue get color
                            a subcommand that is not listed here needs no `retinue` before it: ./run.sh verify
                            more experiments: ./run.sh retinue lab --help, ./run.sh retinue lab throughput --quick
  docs [build]              serve the manual with search on http://127.0.0.1:7800, or build that site in build/site
  help                      this text

start, restart and restore read WRITE_QUORUM, MIN_DELAY, MAX_DELAY (milliseconds), DISTANCES (such as 1,2,20,40,90: near
and far followers), FOLLOWER_COUNT, PORT (the leader's, followers count up) and DATA_DIR from the environment, and every
other setting of docs/reference/settings.md. A variable may also follow the subcommand: ./run.sh restart WRITE_QUORUM=2
The cluster keeps them, but a stop ends the delays. --unset NAME drops one.
TEXT
}

fail() {
    printf 'run.sh: %s\n' "$1" >&2
    exit "${2:-1}"
}

# The locks have wheels for these versions. A later Python would compile numpy, scipy and lupa, so it is the last resort.
has_wheels() { # PYTHON
    "$1" -Pc 'import sys; sys.exit(sys.version_info >= (3, 16))' 2>/dev/null
}

other_ways='
With uv, which needs no root, run this and try again: uv python install 3.15
With Docker, you need no Python (see README.md): docker compose up -d --build --wait'

runs_retinue() { # PYTHON
    "$1" -Pc 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null
}

# Whether a Python is new enough, and is no substitute for a version that PYTHON names.
is_wanted() { # PYTHON
    runs_retinue "$1" && [[ ${PYTHON:-} != python3.1[45] || $1 == "$PYTHON" ]]
}

# The best Python of this machine. One that is too old for retinue can still fetch another.
find_python() {
    local candidate without_venv='' older='' later='' from_uv
    # uv need not put its Pythons on PATH. This request downloads none.
    from_uv=$(uv python find --no-project --system '>=3.14,<3.16' 2>/dev/null) || true
    for candidate in ${PYTHON:+"$PYTHON"} python3 python3.{15,14,13,12,11} ${from_uv:+"$from_uv"}; do
        if ! "$candidate" -Pc '' 2>/dev/null; then # Python has -P from 3.11 on.
            continue
        elif ! "$candidate" -Pc 'import ensurepip, venv' 2>/dev/null; then
            without_venv=$candidate
        elif ! runs_retinue "$candidate"; then
            older=$candidate
        elif [[ $candidate == "${PYTHON:-}" ]] || has_wheels "$candidate"; then
            printf '%s\n' "$candidate"
            return
        else
            later=$candidate
        fi
    done
    if [[ -n $older$later ]]; then
        printf '%s\n' "${later:-$older}"
    elif [[ -n $without_venv ]]; then
        fail "$without_venv has no venv module: install it (on Debian: apt install python3-venv).$other_ways" 2
    else
        fail "Python 3.14 or 3.15 is needed: install one, or set PYTHON to its path.$other_ways" 2
    fi
}

# Put Python 3.15 into the checkout, unless it is there already. PYTHON=python3.14 asks for that version instead.
fetch_python() { # OTHER_PYTHON
    local version=3.15 tools=$fetched/tools
    [[ ${PYTHON:-} != python3.14 ]] || version=3.14
    [[ ! -f $fetched/place || $(<"$fetched/place") != "$version $fetched" ]] || return 0
    printf 'Fetching Python %s from conda-forge into %s, because %s is another version ...\n' "$version" "${fetched##*/}" "$1" >&2
    rm -rf "$fetched"
    "$1" -Pm venv "$tools" >&2 &&
        "$tools/bin/python" -Pm pip install --quiet --require-hashes -r "$checkout/requirements/python.txt" >&2 &&
        "$tools/bin/python" -P "$checkout/requirements/fetch_python.py" "$version" "$fetched" "$tools/cache" ||
        fail "Python $version could not be fetched: see above. Try again, or install it.$other_ways"
    rm -rf "$tools"
    printf '%s' "$version $fetched" >"$fetched/place"
}

# The stamp of an installation: the requirements file, the checkout's path and the environment's Python.
wanted_stamp() { # FILE
    printf '%s %s %s' "$(cksum <"$1")" "$checkout" "$(real_path "$venv/bin/python")"
}

is_installed() { # REQUIREMENTS
    local stamp=$venv/${1##*/}.stamp
    [[ -x $venv/bin/python && -f $stamp && $(<"$stamp") == "$(wanted_stamp "$checkout/$1")" ]]
}

# Whether the environment is usable: neither its path nor its Python has moved, and that Python is new enough.
has_environment() {
    [[ -f $venv/place && $(<"$venv/place") == "$(wanted_stamp /dev/null)" ]] && runs_retinue "$venv/bin/python"
}

ensure_installed() { # REQUIREMENTS
    local python
    case $OSTYPE in
    cygwin* | msys*)
        fail 'Nodes do not run on Windows: use WSL or Docker. For the client alone, run: pip install .' 2
        ;;
    esac
    if is_installed "$1"; then
        return
    fi
    python=$(find_python)
    # The lock is released when its process exits, so a killed call leaves no stale lock.
    exec 9>>"$checkout/.venv.lock"
    "$python" -Pc 'import fcntl; fcntl.flock(9, fcntl.LOCK_EX)' || fail 'The file .venv.lock cannot be locked.'
    if ! is_wanted "$python" && ! has_environment; then
        fetch_python "$python"
        python=$fetched/bin/python
    fi
    if ! is_installed "$1"; then
        install "$1" "$python"
        wanted_stamp "$checkout/$1" >"$venv/${1##*/}.stamp"
    fi
    exec 9>&-
}

install() { # REQUIREMENTS PYTHON
    local site problems target=()
    printf 'Setting up %s from %s ...\n' "${venv##*/}" "$1" >&2
    if ! has_environment; then
        # Create it atomically with the marker file `place`, so that it is recognised as ours even after a kill.
        rm -rf "$venv" "$venv.new"
        mkdir "$venv.new"
        : >"$venv.new/place"
        mv "$venv.new" "$venv"
        "$2" -Pm venv "$venv" >&2 || {
            rm -rf "$venv"
            fail "$2 cannot create a virtual environment in $checkout: see above." 2
        }
    fi
    site=$("$venv/bin/python" -Pc 'import sysconfig; print(sysconfig.get_path("purelib"))')
    # Swagger UI goes where the wheel has it. There, pip does not miss the Flask that its package requires.
    [[ $1 != requirements/swagger-ui.txt ]] || target=(--upgrade --target "$site/retinue_assets")
    # The lock files are complete. Resolving again would fail once a new release adds a dependency.
    "$venv/bin/python" -Pm pip install --quiet --no-deps --require-hashes ${target[@]+"${target[@]}"} \
        -r "$checkout/$1" >&2 || {
        has_wheels "$venv/bin/python" &&
            fail 'The packages could not be installed: see above. If it was the network, try again.'
        : >"$venv/place" # so that the next attempt chooses its Python again
        fail 'Some packages have no wheel for this Python, and could not be compiled: install Python 3.14 or 3.15.' 2
    }
    problems=$("$venv/bin/python" -Pm pip check) || fail "$1 is not complete for this Python: $problems"
    printf '%s\n' "$checkout/src" >"$site/retinue-checkout.pth"
    wanted_stamp /dev/null >"$venv/place"
}

run_retinue() {
    ensure_installed requirements/runtime.txt
    ensure_installed requirements/swagger-ui.txt
    case ${1:-} in
    check | lab | bench) ensure_installed requirements/lab.txt ;;
    esac
    case " $* " in
    ' lab advice '* | ' lab loss '* | ' lab '*' --on'[\ =]*) ensure_installed requirements/engines.txt ;;
    esac
    # Reports print their commands in the way in which this script was called.
    printf -v RETINUE_COMMAND '%q retinue' "$0"
    [[ $0 == */* && -x $0 ]] || RETINUE_COMMAND="bash $RETINUE_COMMAND"
    export RETINUE_COMMAND
    exec "$venv/bin/python" -Pm retinue "$@"
}

run_for_cluster() {
    local word words=()
    for word in "$@"; do
        case $word in
        DATA_DIR=* | RETINUE_DATA_DIR=*) export "${word?}" ;; # The default below depends on them.
        *) words+=("$word") ;;
        esac
    done
    export DATA_DIR=${DATA_DIR:-${RETINUE_DATA_DIR:-$checkout/.retinue}}
    run_retinue "${words[@]}"
}

run_docs() {
    ensure_installed requirements/docs.txt
    PYTHONPATH=$checkout PATH=$venv/bin:$PATH exec "$venv/bin/python" -Pm docs.tools.website "${@:-serve}"
}

# Whether these arguments of pytest name the integration test, and no other file or folder.
names_only_the_integration_test() { # ARGUMENT...
    local argument is_named=false
    for argument in "$@"; do
        if [[ ${argument%%::*} -ef tests/test_integration.py ]]; then
            is_named=true
        elif [[ -e ${argument%%::*} ]]; then
            return 1
        fi
    done
    $is_named
}

# It needs only pytest and the packages of a node. This returns if an option needs more, such as a plugin of pytest.
run_integration_test() { # ARGUMENT...
    local command=("$venv/bin/python" -P tests/test_integration.py) exit_code=0 usage_error=4
    ensure_installed requirements/runtime.txt
    ensure_installed requirements/integration.txt
    cd "$checkout"
    "${command[@]}" --collect-only "$@" >/dev/null 2>&1 || exit_code=$?
    if ((exit_code != usage_error)); then
        exec "${command[@]}" "$@"
    fi
}

# The files and folders that use one of these markers. The others may import packages that are not installed.
marked() { # MARKER|MARKER...
    grep -rlE "mark\.($1)" --include='test_*.py' --include=__init__.py tests examples | sed 's|/__init__\.py$||' | sort
}

run_tests() {
    local option all='' quick='' tiers='' selected=() arguments=(tests examples)
    if (cd "$checkout" && names_only_the_integration_test "$@"); then
        run_integration_test "$@"
    fi
    for option in "$@"; do
        case $option in
        --quick) quick=1 ;;
        --all) all=1 ;;
        --long) export RETINUE_LONG=1 ;;
        --containers) export RETINUE_CONTAINERS=1 ;;
        *) selected+=("$option") ;;
        esac
    done
    all+=${RETINUE_LONG:-}${RETINUE_CONTAINERS:-}
    # Each lock has the packages of the next. Most modules of the first two are never imported, so none is compiled.
    if [[ -n $all ]] || ((${#selected[@]})); then
        PIP_COMPILE=0 ensure_installed requirements/dev.txt
    fi
    PIP_COMPILE=0 ensure_installed requirements/test.txt
    ensure_installed requirements/lab.txt
    ensure_installed requirements/runtime.txt
    ensure_installed requirements/swagger-ui.txt
    export PATH=$venv/bin:$PATH
    cd "$checkout"
    if [[ -n $quick ]]; then
        ruff check .
        ruff format --check .
        # Further paths add to the quick tests.
        [[ -n $all ]] || ((${#selected[@]})) || selected=(--tiers=quick)
        exec pytest -q -n 3 --dist worksteal $(marked quick) ${selected[@]+"${selected[@]}"}
    elif ((${#selected[@]})); then
        exec pytest "${selected[@]}"
    elif [[ -z $all ]]; then
        tiers=--tiers=quick,main
        arguments=($(marked 'quick|main'))
    elif [[ -z ${RETINUE_LONG:-} ]]; then
        tiers=--tiers=quick,main,full
    fi
    echo 'Style, types and import rules'
    ruff check .
    ruff format --check .
    # Meanwhile, compile the tests once on another core, or each worker would. Their errors are reported below.
    pytest --collect-only "${arguments[@]}" >/dev/null 2>&1 &
    mypy
    lint-imports --no-logo
    wait
    if [[ -n $all${CI:-} ]]; then # Coverage makes these tests several times as slow.
        echo 'Tests of the replication protocol, with full branch coverage'
        pytest -q -n 2 $tiers --cov --cov-report=term tests/{core,scenarios}
        arguments+=(--deselect=tests/{core,scenarios}/ --durations=15)
    fi
    echo 'Tests, also on real clusters'
    # Four workers on two cores, so that the cores stay busy while some tests wait for processes and timers.
    exec pytest -q -n 4 --dist worksteal $tiers "${arguments[@]}"
}

subcommand=${1:-help}
shift || true
case $subcommand in
start | stop | restart | logs | backup | restore) run_for_cluster "$subcommand" "$@" ;;
status) run_for_cluster nodes "$@" ;;
check) run_retinue check "$@" ;;
perf | analyze) run_retinue lab quorum --preset classic "$@" ;;
retinue) run_retinue "$@" ;;
docs) run_docs "$@" ;;
test) run_tests "$@" ;;
help | -h | --help) usage ;;
*) run_retinue "$subcommand" "$@" ;;
esac
