"""Random damage to real stores: no value is altered, and a key that is not in doubt is right."""

import random
from collections import Counter

import pytest

from retinue.errors import DataDirError
from retinue.lab.simulator.collection_model import Value
from tests.selection import scaled
from tests.server.backup.salvage.histories import Commits, SingleNode, keys_after, simulated_members
from tests.server.backup.salvage.stores import (
    DATABASE,
    WAL,
    WATERMARK,
    Files,
    overwritten,
    salvaged,
    stored,
    wrong_keys,
)

DAMAGES_PER_STORE = 10


def damage(files: Files, stale: Files, rng: random.Random) -> str:
    """Damage one file, and return how."""
    name = rng.choice([name for name in (DATABASE, DATABASE, WAL, WAL, WATERMARK) if files.get(name)] or [""])
    if not name:
        return "nothing"
    content = files.pop(name)
    near = rng.randrange(min(len(content), 30_000))
    at = rng.choice((rng.randrange(len(content)), near, len(content) - 1 - near))
    block, other = at - at % 4096, rng.randrange(0, len(content), 4096)
    outcomes = {
        "bit": overwritten(content, at, bytes([content[at] ^ 1 << rng.randrange(8)])),
        "page header": overwritten(content, block + rng.randrange(12), rng.randbytes(1)),
        "noise": overwritten(content, at, rng.randbytes(rng.choice((2, 30, 512)))),
        "zeros": overwritten(content, block, bytes(rng.choice((512, 4096, 4096, 65_536)))),
        "misdirected": overwritten(content, block, content[other : other + 4096]),
        "truncated": content[: rng.choice((0, at))],
        "missing": None,
    }
    if name != WATERMARK:  # A stale one hides the loss of the newest commits, as it does from the node.
        outcomes["stale"] = stale.get(name)
        outcomes["stale block"] = overwritten(content, block, stale.get(name, b"")[block : block + 4096])
    if (outcome := outcomes[kind := rng.choice(list(outcomes))]) is not None:
        files[name] = outcome
    return f"{name}: {kind} at {at}"


def fuzz(seed: int, commits: Commits, keys: dict[str, Value], written: set | None = None) -> Counter[str]:
    rng, counts = random.Random(seed), Counter()
    stale, *ends = stored(commits, rng.randrange(len(commits)))
    for number in range(len(ends) + DAMAGES_PER_STORE):
        files = dict(ends[number % 2])
        damages = [damage(files, stale, rng) for _ in range(rng.choice((1, 1, 2, 4)) if number >= len(ends) else 0)]
        if "stale" in str(damages) and WATERMARK in str(damages):
            continue  # That can be a consistent rollback, which nothing shows.
        try:
            report, saved = salvaged(files, with_guesses=number % 3 == 0)
        except DataDirError as error:
            if "No row" not in error.detail or (keys and not damages):
                raise
            continue
        assert wrong_keys(report, saved, keys) == [], (seed, number, damages)
        if written is not None:
            assert {(key, each) for key, value in saved.items() for each in value.elements} <= written, (seed, damages)
            assert damages or not (report.keys_in_doubt or report.may_lack_keys), seed
        if damages:
            right = sum(saved.get(key) == value for key, value in keys.items())
            counts.update(runs=1, keys=len(keys), right=right, certain=len(saved.keys() - report.keys_in_doubt))
        else:
            assert saved == keys, (seed, number)
    return counts


def fuzz_single_node(seed: int) -> Counter[str]:
    node = SingleNode(random.Random(seed))
    return fuzz(seed, node.commits, node.keys, node.written)


def fuzz_members(seed: int) -> Counter[str]:
    rng = random.Random(seed)
    prefixes = [commits[: rng.randint(1, len(commits))] for commits in simulated_members(seed) if commits]
    return sum((fuzz(seed * 100 + at, each, keys_after(each)) for at, each in enumerate(prefixes)), Counter())


@pytest.mark.parametrize(
    ("run", "seeds"),
    [
        (fuzz_single_node, 3),
        (fuzz_members, 3),
        pytest.param(fuzz_single_node, scaled(200), marks=pytest.mark.long),
        pytest.param(fuzz_members, scaled(100), marks=pytest.mark.long),
    ],
)
@pytest.mark.timeout(1800)
def test_the_doubt_is_sound_and_leaves_many_keys_certain(run, seeds: int) -> None:
    counts = sum(map(run, range(seeds)), Counter())
    print(dict(counts))
    assert counts["certain"] > 0.4 * counts["keys"]
    assert counts["right"] > 0.7 * counts["keys"]
