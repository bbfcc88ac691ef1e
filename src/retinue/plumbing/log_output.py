"""The log of a long-running process, on a terminal or in the journal of systemd."""

import logging
import os
import sys
from contextlib import suppress

from retinue.plumbing.escaping import escape_controls

_SYSLOG_PRIORITIES = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))
_SYSLOG_DEBUG = 7


class _EscapingFormatter(logging.Formatter):
    """Formats a record as one line, with control characters escaped to prevent log injection.

    A traceback follows on indented lines.
    """

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        traceback = record.exc_text or ""
        message = text.removesuffix("\n" + traceback)
        return "\n  ".join(escape_controls(line) for line in (message, *traceback.splitlines()))


class _JournalFormatter(_EscapingFormatter):
    """Begins each line with its syslog priority, which the journal takes off. The journal also adds the time."""

    def format(self, record: logging.LogRecord) -> str:
        priority = next((number for level, number in _SYSLOG_PRIORITIES if record.levelno >= level), _SYSLOG_DEBUG)
        return "\n".join(f"<{priority}>{line}" for line in super().format(record).split("\n"))


def _stderr_is_journal() -> bool:
    """Whether standard error goes to the journal of systemd.

    It is not enough that `JOURNAL_STREAM` is set: a child inherits the variable even if its output is redirected.
    """
    with suppress(OSError, ValueError):
        stream = os.fstat(sys.stderr.fileno())
        return os.environ.get("JOURNAL_STREAM") == f"{stream.st_dev}:{stream.st_ino}"
    return False


def log_to_stderr(level: str) -> None:
    """Send all records from this level on to standard error."""
    handler = logging.StreamHandler(sys.stderr)
    if _stderr_is_journal():
        handler.setFormatter(_JournalFormatter("%(name)s: %(message)s"))
    else:
        handler.setFormatter(_EscapingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
