"""The name under which a supervisor before 0.16 restarts a node, also after pip has replaced its release."""

import sys
from pathlib import Path

from retinue.embedded.program import serve

if __name__ == "__main__":
    sys.exit(serve(Path(sys.argv[2])))
