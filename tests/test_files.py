"""The atomic write."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from retinue.files import replace_file


def test_readers_see_whole_files_while_several_write(tmp_path):
    file, contents = tmp_path / "file", [bytes([number]) * (1000 * number) for number in range(1, 41)]

    def write_and_read(content):
        replace_file(file, content)
        return file.read_bytes()

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(write_and_read, contents)) <= set(contents)
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize(("mode", "expected"), [(0o600, 0o600), (0o440, 0o440), (None, 0o644)])
def test_the_mode(tmp_path, mode, expected):
    os.umask(0o022)
    replace_file(tmp_path / "file", b"", mode)
    assert (tmp_path / "file").stat().st_mode & 0o777 == expected


def test_a_symbolic_link_never_leads_the_write_elsewhere(tmp_path):
    file, other = tmp_path / "file", tmp_path / "other"
    other.write_bytes(b"other")
    file.symlink_to(other)
    replace_file(file, b"first")
    (tmp_path / ".file.new").symlink_to(other)
    with pytest.raises(OSError, match="symbolic"):
        replace_file(file, b"second")
    assert (file.read_bytes(), other.read_bytes()) == (b"first", b"other")
