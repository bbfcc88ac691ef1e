"""Celery through Sentinel, with settings that keep jobs through a failover. See docs/reference/queues.md."""

from typing import Any
from urllib.parse import quote

from celery import Celery
from celery.result import AsyncResult
from celery.worker.state import active_requests
from kombu.transport.redis import Channel, QoS
from myapp import work
from store import ACCESS, LOOKUP, NODES


class KeepRunningJobs(QoS):
    """Without this, a worker that reconnects puts back the jobs that it is running."""

    def restore_by_tag(self, tag: str, *args: Any, **kwargs: Any) -> None:
        """Put a job back, unless it is running."""
        if all(request.message.delivery_tag != tag for request in active_requests):
            super().restore_by_tag(tag, *args, **kwargs)


Channel.QoS = KeepRunningJobs
login = f":{quote(ACCESS['password'], safe='')}@" if "password" in ACCESS else ""
addresses = [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in NODES]
url = ";".join(f"sentinel://{login}{address}" for address in addresses)
tls = {name: value for name, value in ACCESS.items() if name.startswith("ssl_")}
sentinel = {"master_name": "mymaster", "sentinel_kwargs": LOOKUP}
app = Celery(broker=url, backend=url)
app.conf.update(
    broker_use_ssl=tls,
    redis_backend_use_ssl=tls,
    task_acks_late=True,  # a job stays in the store until it has run
    task_reject_on_worker_lost=True,  # also if its process is killed
    worker_deduplicate_successful_tasks=True,  # skip a redelivered job that has a result
    broker_transport_options={
        **sentinel,
        "socket_timeout": 15,  # notice a lost machine
        "visibility_timeout": 60,  # then an unacknowledged job runs again
        "unacked_restore_throttle": 1,  # look for such jobs every 10 s, not 100 s
        "unacked_mutex_expire": 10,  # a failover can leave the lock of that search behind
    },
    broker_connection_max_retries=None,  # a worker never gives up
    broker_channel_error_retry=True,  # nor on an error reply
    task_publish_retry_policy={"max_retries": 100, "interval_start": 0.2, "interval_max": 0.2},
    result_backend_transport_options=sentinel,
    result_backend_always_retry=True,  # or a failover makes a job fail
    redis_socket_timeout=15,
)
task = app.task(work, name="work", autoretry_for=(Exception,), default_retry_delay=1)


def enqueue(argument: object, delay_s: int = 0) -> AsyncResult:
    """Enqueue a job, to run now or after a delay."""
    return task.apply_async([argument], countdown=delay_s or None)
