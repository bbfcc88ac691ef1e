"""`retinue proxy` as a process of its own, for any nodes."""

import subprocess
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urlsplit

from retinue.plumbing.processes import RETINUE
from tests.server.resp.serving import Raw


class ProxyProcess(ExitStack):
    def __init__(self, urls, memory_mib=None, open_files=None):
        super().__init__()
        command = [*RETINUE, "proxy", "--url", ",".join(urls), "--port", "0"]
        if memory_mib is not None:
            command = ["sh", "-c", f'ulimit -d {memory_mib << 10}; exec "$@"', "sh", *command]
        if open_files is not None:
            command = ["sh", "-c", f'ulimit -n {open_files}; exec "$@"', "sh", *command]
        self._log = self.enter_context(tempfile.NamedTemporaryFile())  # noqa: SIM115
        self.process = self.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=self._log))
        self.callback(self.process.terminate)
        self.port = urlsplit(self.process.stdout.readline().split()[-1]).port

    @property
    def log(self):
        return Path(self._log.name).read_text()

    def connect(self):
        """A connection that never reconnects."""
        return self.enter_context(closing(Raw(self.port)))
