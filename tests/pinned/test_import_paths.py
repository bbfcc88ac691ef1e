"""The aliases of `_moved.py` still resolve. One leaves `import_paths.txt` only with its code, and none is added.

`tests/releases/test_interface.py` keeps the public names.
"""

import importlib
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import retinue
from retinue._moved import MODULES, NAMES

RECORDED = [line.split() for line in (Path(__file__).parent / "import_paths.txt").read_text().splitlines()]


@pytest.mark.filterwarnings("ignore:retinue.* is deprecated:DeprecationWarning")
def test_every_old_path_resolves():
    listed = [[f"retinue.{old}"] for old in MODULES] + [f"retinue.{old}".rsplit(".", 1) for old in NAMES]
    missing = []
    for path, *names in RECORDED + listed:
        module = importlib.import_module(path)
        missing += [f"{path}.{name}" for name in names if not hasattr(module, name)]
    assert missing == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("from retinue.ports import free_ports as old", "from retinue.cluster.ports import free_ports as new"),
        ("import retinue.ports as old", "import retinue.cluster.ports as new"),
        ("from retinue.cluster import Cluster as old", "from retinue.cluster.local import Cluster as new"),
    ],
)
def test_an_old_path_gives_the_same_object_and_warns_at_the_import(old, new):
    run = subprocess.run([sys.executable, "-c", f"{new}\n{old}\nassert old is new"], capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
    assert run.stderr.startswith("<string>:2: DeprecationWarning: retinue.")


def test_a_name_that_never_existed_is_an_import_error():
    with pytest.raises(ImportError, match="cannot import name 'Nothing'"):
        from retinue.cluster import Nothing  # noqa: F401


def test_the_public_names():
    public = ["AsyncClient", "AsyncLock", "Client", "KeyChange", "KeyValue", "Listing"]
    public += ["LocalCluster", "LocalNode", "Lock", "WriteReceipt", "database_url", "redis_access"]
    assert retinue.__all__ == sorted([*public, "__version__"])
    assert [getattr(retinue, name).__name__ for name in public] == public


@pytest.mark.filterwarnings("ignore:retinue.* is deprecated:DeprecationWarning")
def test_a_pickle_with_an_old_path_loads():
    assert pickle.loads(b"cretinue.client.rules\nKeyValue\n.") is retinue.KeyValue


def test_the_errors_need_no_import_of_their_own():
    subprocess.run([sys.executable, "-c", "import retinue; retinue.errors.ClusterError"], check=True)
