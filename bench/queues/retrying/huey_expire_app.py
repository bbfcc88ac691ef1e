"""huey with default settings, and a task that is retried at once. Results and errors are keys with a TTL."""

from huey import RedisExpireHuey
from job import URL, run

huey = RedisExpireHuey(url=URL)
enqueue = huey.task(retries=3)(run)
