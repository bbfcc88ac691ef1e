"""`database_url`: the Redis URL of one database."""

import re

from retinue.client.databases import database_number
from retinue.errors import SettingsError

_REDIS_URL = re.compile(r"(?P<server>rediss?://[^/?#\s]+)(?:/\d*)?(?:\?(?P<options>.*))?")


def database_url(url: str, db: int) -> str:
    """Return a Redis URL with the database `db` in place of its own. Its token and its other options are kept.

    Raises `SettingsError` for another kind of URL or a database that does not exist, and `BadRequest` if `db` is not
    a whole number.
    """
    found = _REDIS_URL.fullmatch(str(url))
    if found is None:  # The message leaves out the URL, which may contain a token.
        raise SettingsError("database_url needs a URL like redis://HOST:PORT/0: give it proxy_url or redis_url.")
    # redis-py prefers the option `db` to the path.
    options = "&".join(each for each in (found["options"] or "").split("&") if not each.startswith("db="))
    return f"{found['server']}/{database_number(db)}{'?' if options else ''}{options}"
