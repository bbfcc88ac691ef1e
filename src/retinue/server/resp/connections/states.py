"""The states of a connection. `fast_path.py` has the conditions for leaving `IDLE`.

IDLE -> LONE_GET, LONE_SET or LONE_WRITE -> IDLE      the reply is the next thing that happens
any state -> QUEUED                                   anything else happens: `RespConnection.leave_fast_path`
QUEUED -> IDLE                                        `RespConnection.flush` finds nothing left to do
"""

from enum import Enum


class ConnectionState(Enum):
    """What a connection has in flight."""

    IDLE = "Nothing is in flight, partly received or paused, and no MULTI is open."
    LONE_GET = "The reply to a GET is in the output buffer, and waits for the flush."
    LONE_SET = "A SET waits for its commit. It has no slot."
    LONE_WRITE = "Another write waits for its commit. It has the only slot."
    QUEUED = "Input waits for turns, and replies wait in slots."


# Each access to an enum member costs a lookup, and every request uses these.
IDLE, LONE_GET, LONE_SET, LONE_WRITE, QUEUED = ConnectionState
