"""Run a fuzz target under atheris. Other options, such as -seed=1, go to libFuzzer."""

import argparse
import gc
import importlib
import logging
import resource
import sys
from pathlib import Path
from types import FunctionType

from tests.fuzz import TARGETS

INPUT_TIMEOUT_S = 60  # It is wall time, and a busy machine can stretch a tenth of a second to ten.
MEMORY_MIB, MAX_BYTES = 1024, 4096


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__, allow_abbrev=False)
    parser.add_argument("target", choices=TARGETS)
    parser.add_argument("--seconds", type=int, default=300)
    parser.add_argument("--out", type=Path, default=Path("build/fuzz"), help="keeps the corpus and the failing inputs")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="check only this input, without atheris")
    options, flags = parser.parse_known_args()
    if options.replay:
        importlib.import_module(f"tests.fuzz.{options.target}").check(options.replay.read_bytes())
    else:
        fuzz(options.target, options.seconds, options.out / options.target, flags)


def fuzz(name, seconds, folder, flags):
    import atheris

    target = importlib.import_module(f"tests.fuzz.{name}")
    # The import hook of atheris takes only whole packages, and needs twenty seconds for ours.
    for function in [each for each in gc.get_objects() if type(each) is FunctionType]:
        if function.__globals__.get("__name__") in target.MODULES and function not in getattr(target, "UNTRACED", ()):
            atheris.instrument_func(function)
    (corpus := folder / "corpus").mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds()):
        (corpus / f"seed-{number}").write_bytes(seed)
    if words := getattr(target, "WORDS", ()):
        (folder / "words").write_text("".join('"\\x' + word.hex(" ").replace(" ", "\\x") + '"\n' for word in words))
        flags = [f"-dict={folder / 'words'}", *flags]
    limits = [
        f"-max_total_time={seconds}",
        f"-max_len={getattr(target, 'MAX_BYTES', MAX_BYTES)}",
        "-len_control=0",
        f"-timeout={INPUT_TIMEOUT_S}",
        f"-rss_limit_mb={MEMORY_MIB}",
    ]
    # libFuzzer polls the resident memory, and so misses a large allocation that is brief or untouched.
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_MIB << 20, MEMORY_MIB << 20))
    logging.disable(logging.WARNING)
    arguments = [sys.argv[0], str(corpus), f"-artifact_prefix={folder}/", "-print_final_stats=1", *limits, *flags]
    atheris.Setup(arguments, target.check)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
