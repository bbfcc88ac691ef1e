"""The damage campaign on a release with known losses, which shows that the campaign finds losses.

That release is in `PYTHONPATH`. It has no nested packages, so today's names must first lead to its modules.
"""

import importlib
import runpy
import sys

EARLIER_NAMES = {
    "retinue.plumbing.platforms": "retinue.platforms",
    "retinue.plumbing.ports": "retinue.cluster.ports",
    "retinue.plumbing.settings": "retinue.settings",
    "retinue.server.backup.restoring": "retinue.backup.restoring",
    "retinue.server.process": "retinue.server",
}

if __name__ == "__main__":
    sys.modules |= {name: importlib.import_module(earlier) for name, earlier in EARLIER_NAMES.items()}
    runpy.run_module("tests.system.disks.campaign", run_name="__main__", alter_sys=True)
