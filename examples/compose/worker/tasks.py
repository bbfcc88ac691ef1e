"""A Celery application with default settings. The proxy hides TLS and failovers from it."""

from pathlib import Path

from celery import Celery

TOKEN = Path("/run/secrets/worker.token").read_text(encoding="ascii").strip()
URL = f"redis://:{TOKEN}@proxy:6390/0"
app = Celery(broker=URL, backend=URL)


@app.task
def greet(name: str) -> str:
    """Stands for your job."""
    return f"Hello, {name}"
