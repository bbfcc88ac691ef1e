import subprocess
import sys

import pytest

from tests.server.resp.conftest import connect, open_client  # noqa: F401 - fixtures
from tests.system.queues.versions import VERSIONS


@pytest.fixture(scope="module")
def packages(request, tmp_path_factory):
    """A folder with older versions of the libraries; `None` for those that are installed."""
    if (versions := VERSIONS.get(getattr(request, "param", None))) is None:
        return None
    folder = tmp_path_factory.mktemp("packages")
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", folder, *versions.split()], check=True)
    # The scheduler of an older RQ needs fork, which was the default of the Pythons that it was made for.
    (folder / "sitecustomize.py").write_text("import multiprocessing\nmultiprocessing.set_start_method('fork')\n")
    return folder
