"""The store in REDIS_URL: a `redis://` URL, or Sentinels in Celery's form, `sentinel://HOST:PORT/N;sentinel://...`."""

import os
from urllib.parse import urlsplit

from redis import Redis, Sentinel

URL = os.environ["REDIS_URL"]
_parts = [urlsplit(each) for each in URL.split(";")]
SENTINELS = [(each.hostname, each.port) for each in _parts if each.scheme == "sentinel"]
DATABASE = int(_parts[0].path[1:])
RECLAIM_S = int(os.environ.get("RECLAIM_S", "0"))
"""If set, the workers of streams take over the jobs that were pending for so long, instead of their default."""


def connect() -> Redis:
    """A client that is given only the address."""
    return Sentinel(SENTINELS).master_for("mymaster", db=DATABASE) if SENTINELS else Redis.from_url(URL)
