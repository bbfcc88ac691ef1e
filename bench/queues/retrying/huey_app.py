"""huey with default settings, and a task that is retried at once. Results and errors are fields of one hash."""

from huey import RedisHuey
from job import URL, run

huey = RedisHuey(url=URL)
enqueue = huey.task(retries=3)(run)
