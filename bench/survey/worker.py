"""The process of one side. It imports retinue from that side's source, so the rows run on other commits too."""

import signal
import sys
import traceback
from contextlib import suppress
from multiprocessing.connection import Connection

from bench.survey.catalog import ROWS
from bench.survey.data import Data
from bench.survey.messages import Case, Failure
from bench.survey.servers import SharedServer
from bench.survey.trial import Trial, UsageError
from retinue.errors import BadRequest


def _run(case: Case, server: SharedServer, benchmark: Connection) -> Failure | None:
    row = ROWS[case.name]
    try:
        with Trial(Data(case.seed, case.size), server, benchmark) as trial:
            (row.theirs if server.is_peer else row.ours)(trial)
    except Exception as error:
        is_missing = isinstance(error, AttributeError | TypeError | BadRequest | UsageError)
        return Failure(traceback.format_exc(), is_missing)
    return None


def main(benchmark: Connection) -> None:
    """Run cases until SIGTERM, or until the benchmark has gone."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt, EOFError, ConnectionError):
        is_peer, programs = benchmark.recv()
        with SharedServer(is_peer=is_peer, programs=programs) as server:
            while True:
                benchmark.send(_run(benchmark.recv(), server, benchmark))


if __name__ == "__main__":
    main(Connection(int(sys.argv[1])))
