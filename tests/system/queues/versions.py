"""The values of the fixture `packages`."""

OLDER_VERSIONS = {
    "redis5": "redis==5.2.1 celery==5.5.3 kombu==5.5.4 rq==2.4.1 dramatiq==1.17.1",
    "redis6": "redis==6.4.0 celery==5.4.0 kombu==5.4.2 rq==2.6.1 dramatiq==1.18.0",
    "redis7": "redis==7.4.1 celery==5.6.3 kombu==5.6.2 rq==2.6.1 dramatiq==2.0.0",
}
VERSIONS = OLDER_VERSIONS | {"redis5-rq3": OLDER_VERSIONS["redis5"].replace("rq==2.4.1", "rq==3.1.0")}
"""RQ 2.4 and 2.6 drop a scheduled job whose enqueue pauses for longer than its delay, as the manual warns."""
