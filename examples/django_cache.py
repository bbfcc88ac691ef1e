"""Django's cache and sessions. In a project, copy `CACHES` and `SESSION_ENGINE` into its settings.

./run.sh start
.venv/bin/pip install django redis
.venv/bin/python examples/django_cache.py    # run it twice: the count is in the cluster
"""

import os

import django
from django.conf import settings
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse
from django.test import Client
from django.urls import path

settings.configure(
    CACHES={
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            # Beware that cache.clear() deletes every key of this database.
            "LOCATION": os.environ.get("REDIS_URL", "redis://127.0.0.1:6400/0"),
        }
    },
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["testserver"],
    SECRET_KEY=os.urandom(32).hex(),
)


def visit(request: HttpRequest) -> HttpResponse:
    """Count the visits of this browser in its session, and those of all browsers in the cache."""
    request.session["visits"] = request.session.get("visits", 0) + 1
    cache.add("visits", 0, timeout=3600)
    return HttpResponse(f"your visit {request.session['visits']}, of {cache.incr('visits')} in all")


urlpatterns = [path("", visit)]

if __name__ == "__main__":
    django.setup()
    first, second = Client(), Client()
    for browser in (first, first, second):
        print(browser.get("/").text)
