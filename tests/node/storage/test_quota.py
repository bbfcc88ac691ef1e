"""SQLite reports an exceeded quota like a disk failure. The store distinguishes them."""

import errno
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

# While the variable WRITE_ERRNO is set, every positioned write of the process fails with it.
FAILING_WRITES = """
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/uio.h>
ssize_t pwrite64(int file, const void *data, size_t size, off64_t offset) {
    struct iovec whole = {(void *)data, size};
    const char *code = getenv("WRITE_ERRNO");
    if (code == NULL) return pwritev64(file, &whole, 1, offset);
    errno = atoi(code);
    return -1;
}
"""

TWO_COMMITS = """
import os, pathlib, sys
from retinue.core.entries import Entry
from retinue.core.events import SaveEntries
from retinue.errors import StorageError
from retinue.node.storage.store import Store

store = Store(pathlib.Path(sys.argv[1]))
store.load()
os.environ["WRITE_ERRNO"] = sys.argv[2]
for version in (1, 2):
    try:
        store.commit([SaveEntries([Entry(version, 1, 1, "key", b"value")])])
        print([entry.version for entry in store.load().entries])
    except StorageError as error:
        print(type(error).__name__)
    os.environ.pop("WRITE_ERRNO", None)
"""


@pytest.mark.full
@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
@pytest.mark.parametrize(
    ("code", "outcomes"), [(errno.EDQUOT, ["DiskFull", "[2]"]), (errno.EIO, ["SyncFailed", "SyncFailed"])]
)
def test_writes_resume_after_a_quota_error_but_not_after_a_disk_error(
    tmp_path: Path, code: int, outcomes: list[str]
) -> None:
    library = tmp_path / "failing.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=FAILING_WRITES, text=True, check=True)
    command = [sys.executable, "-c", TWO_COMMITS, tmp_path / "data", str(code)]
    printed = subprocess.check_output(command, env=os.environ | {"LD_PRELOAD": str(library)}, text=True)
    assert printed.split() == outcomes
