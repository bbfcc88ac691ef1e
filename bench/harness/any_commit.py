"""Run a module of this checkout on the package of any commit: `python -m bench.harness.any_commit MODULE ARGUMENT...`.

`PYTHONPATH` has that commit's source. If it is from before version 0.34, today's names lead to its modules.
"""

import importlib
import importlib.util
import runpy
import sys
from contextlib import suppress

_EARLIER_NAMES = {
    "retinue.node.links.link": "retinue.links.link",
    "retinue.node.storage.watermark": "retinue.storage.watermark",
    "retinue.plumbing.clock": "retinue.clock",
    "retinue.plumbing.platforms": "retinue.platforms",
    "retinue.plumbing.ports": "retinue.cluster.ports",
    "retinue.plumbing.processes": "retinue.cluster.processes",
    "retinue.plumbing.settings": "retinue.settings",
    "retinue.server.backup.restoring": "retinue.backup.restoring",
    "retinue.server.process": "retinue.server",
}


def main() -> None:
    """Run the module that the first argument names."""
    is_earlier = importlib.util.find_spec("retinue.plumbing") is None
    # Every commit imports these modules, so that the sides of a comparison begin alike.
    for name, earlier_name in _EARLIER_NAMES.items():
        with suppress(ModuleNotFoundError):  # The oldest commits lack some of them.
            sys.modules[name] = importlib.import_module(earlier_name if is_earlier else name)
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
