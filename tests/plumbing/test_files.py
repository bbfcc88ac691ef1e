"""The atomic write, and what builds on it. tests/system/power/ has the power cuts."""

import os
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from retinue.plumbing.files import make_directory, replace_file, replacing, write_output
from tests.system.cluster.test_disk_full import may_mount

mounts = pytest.mark.skipif(not may_mount(), reason="only root may mount")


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


@pytest.fixture
def file(tmp_path):
    (tmp_path / "file").write_bytes(b"old")
    return tmp_path / "file"


def test_a_stream_that_fails_changes_nothing(file):
    with pytest.raises(TypeError), replacing(file) as opened:
        opened.writelines([bytes(100_000), None])
    assert {each: each.read_bytes() for each in file.parent.iterdir()} == {file: b"old"}


def test_a_leftover_does_not_pass_on_its_mode(file):
    file.with_name(".file.new").touch(0o644)
    replace_file(file, b"secret")
    assert {each: each.stat().st_mode & 0o777 for each in file.parent.iterdir()} == {file: 0o600}


def test_only_a_new_directory_itself_is_private(tmp_path):
    os.umask(0o022)
    make_directory(tmp_path / "a/b")
    make_directory(tmp_path / "a")
    assert [(tmp_path / name).stat().st_mode & 0o777 for name in ("a", "a/b")] == [0o755, 0o700]
    with pytest.raises(FileExistsError):
        make_directory(tmp_path / "a", exist_ok=False)


def test_output_replaces_a_file_and_keeps_its_mode(file):
    file.chmod(0o640)
    with file.open("rb") as reader:
        write_output(file, b"new")
        assert (reader.read(), file.read_bytes(), file.stat().st_mode & 0o777) == (b"old", b"new", 0o640)


@pytest.mark.parametrize("link", [os.symlink, os.link])
def test_output_goes_through_a_link(file, link):
    link(file, file.with_name("link"))
    write_output(file.with_name("link"), b"new")
    assert file.read_bytes() == b"new"


def test_output_may_have_the_longest_name(tmp_path):
    write_output(file := tmp_path / ("n" * 255), b"new")
    assert file.read_bytes() == b"new"


def test_output_goes_into_a_pipe(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    with os.fdopen(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        write_output(pipe, b"new")
        assert reader.read() == b"new"


def writer(name, first="pass"):
    """A command that writes output to this name."""
    code = f"import os; from retinue.plumbing.files import *; {first}; write_output(Path({name!r}), b'new')"
    return [sys.executable, "-c", code]


def test_output_reaches_the_file_that_standard_output_has_open(file):
    with file.open("w+b") as opened:
        subprocess.run(writer(f"/dev/fd/{opened.fileno()}"), pass_fds=[opened.fileno()], check=True)
        assert opened.read() == b"new"


@pytest.mark.parametrize(("mode", "name"), [(0o555, "file"), (0o333, "other")])
def test_output_needs_no_more_permissions_than_a_plain_write(file, mode, name):
    if is_root := os.geteuid() == 0:
        os.chown(file, 65534, -1)
    file.parent.chmod(mode)
    subprocess.run(writer(name, "os.setuid(65534)" if is_root else "pass"), cwd=file.parent, check=True)
    file.parent.chmod(0o700)
    assert file.with_name(name).read_bytes() == b"new"


@pytest.fixture
def small_disk(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", tmp_path], check=True)
    yield
    subprocess.run(["umount", "--recursive", tmp_path], check=True)


@mounts
def test_output_goes_into_a_mounted_file(small_disk, file):
    (mounted := file.with_name("mounted")).touch()
    subprocess.run(["mount", "--bind", file, mounted], check=True)
    write_output(mounted, b"new")
    assert {each: each.read_bytes() for each in file.parent.iterdir()} == {file: b"new", mounted: b"new"}


@mounts
def test_output_to_a_full_disk_keeps_the_old_content(small_disk, file):
    with pytest.raises(OSError, match="No space"):
        write_output(file, bytes(100_000))
    assert {each: each.read_bytes() for each in file.parent.iterdir()} == {file: b"old"}


@mounts
def test_output_keeps_the_owner_and_the_access_list(small_disk, file):
    os.chown(file, 1234, 1234)
    write_output(file, b"new")
    assert (file.stat().st_uid, file.stat().st_gid) == (1234, 1234)
    os.chown(file, 0, 0)
    entries = [(1, 6, -1), (2, 4, 1234), (4, 0, -1), (16, 4, -1), (32, 0, -1)]  # as from `setfacl -m u:1234:r`
    access = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(file, "system.posix_acl_access", access)
    write_output(file, b"newer")
    assert os.getxattr(file, "system.posix_acl_access") == access


@pytest.mark.root
def test_an_output_does_not_take_the_group_of_a_shared_directory(tmp_path) -> None:
    (file := tmp_path / "grades").write_bytes(b"old")
    group = file.stat().st_gid
    os.chown(tmp_path, -1, group + 1)
    tmp_path.chmod(0o2770)
    write_output(file, b"new")
    assert (file.read_bytes(), file.stat().st_gid) == (b"new", group)


def test_an_output_keeps_its_extended_attributes(tmp_path) -> None:
    (file := tmp_path / "grades").write_bytes(b"old")
    try:
        os.setxattr(file, "user.course", b"7")
    except AttributeError, OSError:
        pytest.skip("needs extended attributes")
    write_output(file, b"new")
    assert (file.read_bytes(), os.getxattr(file, "user.course")) == (b"new", b"7")
