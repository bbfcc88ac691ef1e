"""The names of the doctor's checks. `availability.py`, `damage.py` and `risks.py` run the checks."""

from enum import StrEnum, auto


class Check(StrEnum):
    """What a finding is about. The manual lists these docstrings, with the value of each constant that they name."""

    MACHINE = auto()
    """The node or the home on this machine has a problem."""
    NODE = auto()
    """A member does not respond at its address, or the node at that address is not the member."""
    ADDRESS = auto()
    """A member is listed under an earlier address, or an address that you gave leads to no member."""
    LINK = auto()
    """A leader or follower cannot reach another member's peer port, or a follower responds too late."""
    LEADER = auto()
    """There is no leader that can commit writes."""
    MAJORITY = auto()
    """Too few voting members are left for a repair that loses nothing."""
    HEALTH = auto()
    """A node does not serve requests."""
    QUARANTINE = auto()
    """A node's history differs from the leader's."""
    VOTE = auto()
    """A node has no vote, because its disk is new or has lost writes."""
    DAMAGE = auto()
    """A node has or had damaged files."""
    LAST_COPY = auto()
    """None of the responding nodes has intact files."""
    LAG = auto()
    """A follower is catching up, or is more than `MAX_LAG_VERSIONS` versions or `MAX_LAG_MS` ms behind."""
    DISK = auto()
    """A node's free space is below `DISK_RESERVES` times `min_free_bytes`."""
    SLOW_DISK = auto()
    """A node's disk takes more than `SLOW_SYNC_MS` ms for most of its recent syncs."""
    DATA_LIMIT = auto()
    """The data has reached `DATA_LIMIT_SHARE` times `max_data_bytes`."""
    REQUEST_IDS = auto()
    """The remembered request ids have reached `REQUEST_ID_SHARE` times their limit."""
    JOBS_PAUSED = auto()
    """The leader hands out no jobs, because their results might not fit."""
    WORKERS = auto()
    """A nearly full node has refused a job worker's write in the last `RECENT_REFUSAL_S` s."""
    CERTIFICATE = auto()
    """A certificate expires in less than `MIN_CERTIFICATE_DAYS` days."""
    CLOCK = auto()
    """A node's clock differs by more than `MAX_CLOCK_SKEW_MS` ms from the median of all clocks."""
    TOLERANCE = auto()
    """One more failure can stop the cluster."""
    ROTATION = auto()
    """A rotation of the peer secret is unfinished."""
    REFUSED_PEER = auto()
    """A member keeps refusing connections to its peer port, for example from a former member that still runs."""
    RELEASE = auto()
    """The nodes run different releases, or some are too old for a link to the others."""
    SETTINGS = auto()
    """The nodes differ in a setting that would change the cluster's behaviour after a failover."""
    ENCRYPTION = auto()
    """A node listens beyond loopback without TLS."""
    TOKENS = auto()
    """A node listens beyond loopback without requiring tokens."""
