"""What a failing disk does to a file. Each damage but `missing` is made in place, so that a running node meets it."""

import random
import re
import shlex
from pathlib import Path

KINDS = ("bit", "zeros", "garbage", "truncated", "emptied", "missing", "stale_file", "stale_block")
_KIND_WEIGHTS = (3, 2, 2, 2, 1, 1, 1, 2)
_FILE_WEIGHTS = {"retinue.db": 5, "retinue.db-wal": 5}

Files = dict[str, bytes]


def read_files(data_dir: Path) -> Files:
    return {file.name: file.read_bytes() for file in sorted(data_dir.iterdir()) if file.is_file()}


def roll_back(data_dir: Path, earlier: Files) -> None:
    for name in read_files(data_dir):
        (data_dir / name).unlink()
    for name, content in earlier.items():
        (data_dir / name).write_bytes(content)


def accept_command_in(text: str) -> list[str]:
    """The arguments of the command that a refusal names for accepting a loss."""
    return shlex.split(re.search("`retinue (promote --accept-loss --data-dir .+?)`", text)[1])


def damage_a_file(data_dir: Path, earlier: Files, rng: random.Random) -> str:
    """Change one file, and return how. Stale contents come from `earlier`, and may bring back a deleted file."""
    files = read_files(data_dir)
    names = sorted(files | earlier)
    while True:
        [name] = rng.choices(names, [_FILE_WEIGHTS.get(each, 1) for each in names])
        [kind] = rng.choices(KINDS, _KIND_WEIGHTS)
        file, content = data_dir / name, files.get(name, b"")
        if kind == "missing" and name in files:
            file.unlink()
            return f"{name} missing"
        offset, block, size = _change(kind, content, earlier.get(name, content), rng)
        if (size is not None and size != len(content)) or block != content[offset : offset + len(block)]:
            _write(file, offset, block, size)
            return f"{name} {kind} at {offset} of {len(content)}"


def _change(kind: str, content: bytes, stale: bytes, rng: random.Random) -> tuple[int, bytes, int | None]:
    """An offset, the bytes to write there, and the new size if it changes. Headers and ends are hit more often."""
    length, share = rng.choice([512, 4096, 4096]), rng.random()
    near = min(len(content), rng.choice([100, 16_384]))
    at = int(rng.choice([share * near, len(content) - (1 - share) * near, *[share * len(content)] * 3]))
    start = at - at % length
    block = content[start : start + length]
    match kind:
        case "bit" if content:
            return at, bytes([content[at] ^ 1 << rng.randrange(8)]), None
        case "zeros":
            return start, bytes(len(block)), None
        case "garbage":
            return start, rng.randbytes(len(block)), None
        case "truncated":
            end = rng.choice([at, start])
            return end, b"", end
        case "emptied":
            return 0, b"", 0
        case "stale_file":
            return 0, stale, len(stale)
        case "stale_block":
            starts = range(0, min(len(content), len(stale)), length)
            if changed := [each for each in starts if content[each : each + length] != stale[each : each + length]]:
                start = rng.choice(changed)
                return start, stale[start : start + length], None
    return 0, b"", None


def flip_bit_in(data_dir: Path, value: bytes) -> bool:
    """Flip a bit in each copy of a value in the database file, and return whether there was one."""
    file = data_dir / "retinue.db"
    content, at = file.read_bytes(), -1
    while (at := content.find(value, at + 1)) >= 0:
        _write(file, at, bytes([value[0] ^ 1]))
    return value in content


def _write(file: Path, offset: int, block: bytes, size: int | None = None) -> None:
    file.touch()
    with file.open("r+b") as opened:
        opened.seek(offset)
        opened.write(block)
        if size is not None:
            opened.truncate(size)
