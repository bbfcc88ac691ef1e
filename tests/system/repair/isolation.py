"""Running the schedules of a campaign, each in user, network and process namespaces of its own."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.node_logs import broken_invariants, logs_below

ISOLATED = ("unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
_INIT = 'mount -t tmpfs tmpfs /run && "$@"; exit $?'  # The shell reaps the nodes. Without /run there is no systemd.


def obstacle(*programs: str) -> str:
    """Why this machine cannot run a schedule that also needs these programs; empty if it can."""
    if missing := [name for name in ("ip", "unshare", "nsenter", "hostname", *programs) if not shutil.which(name)]:
        return f"needs {', '.join(missing)}"
    trial = [*ISOLATED, "sh", "-c", "mount -t tmpfs tmpfs /run && ip link add lan type bridge"]
    if subprocess.run(trial, capture_output=True, check=False).returncode:
        return "only root may mount in namespaces of its own, and not in every container"
    return ""


def run_isolated(
    campaign: str, seed: int, folder: Path, *options: str, quiet: bool = True
) -> subprocess.CompletedProcess[str]:
    """Run a schedule of tests/system/`campaign`/. The last line of its output is the summary, or the failure."""
    command = [sys.executable, "-m", f"tests.system.{campaign}.campaign", str(seed), "--inside", str(folder), *options]
    done = subprocess.run(
        [*ISOLATED, "sh", "-c", _INIT, "sh", *command],
        cwd=Path(__file__).parents[3],
        env={name: value for name, value in os.environ.items() if not name.startswith("RETINUE_")},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE if quiet else None,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if findings := list(broken_invariants(logs_below(folder))):
        done.returncode = 1
        done.stdout = "\n".join([done.stdout or "", *findings, "A node has stopped with a broken invariant."])
    return done


def campaign_parser(description: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seed", type=int)
    parser.add_argument("--count", type=int, default=1)
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--faults", nargs="+", default=[], help="the faults of each round, instead of random ones")
    parser.add_argument("--source", default="", help="the src directory of the release to run")
    parser.add_argument("--logs", type=Path, help="a directory for the steps of all schedules")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    return parser


def run_seeds(campaign: str, parsed: argparse.Namespace, *options: str) -> dict[int, subprocess.CompletedProcess[str]]:
    """Run the schedules that `campaign_parser` has read, and print a line for each. A failed one keeps its folder."""
    options += ("--source", str(Path(parsed.source).resolve())) if parsed.source else ()
    options += ("--faults", *parsed.faults) if parsed.faults else ()

    def run(seed: int) -> subprocess.CompletedProcess[str]:
        folder = Path(tempfile.mkdtemp(prefix=f"retinue-{campaign}-{seed}-"))
        done = run_isolated(campaign, seed, folder, *options, quiet=parsed.count > 1)
        (folder / "schedule.log").write_text(done.stdout or "")
        if parsed.logs:
            parsed.logs.mkdir(parents=True, exist_ok=True)
            shutil.copy(folder / "schedule.log", parsed.logs / f"{seed}.log")
        last = (done.stdout or "").rstrip().rpartition("\n")[2][:600]
        print(f"{seed}: {f'FAILED, see {folder}' if done.returncode else 'passed'} {last}", flush=True)
        if not done.returncode:
            shutil.rmtree(folder)
        return done

    seeds = range(parsed.seed, parsed.seed + parsed.count)
    with ThreadPoolExecutor(parsed.jobs) as pool:
        runs = dict(zip(seeds, pool.map(run, seeds), strict=True))
    print(f"{sum(not done.returncode for done in runs.values())} of {parsed.count} schedules passed")
    return runs
