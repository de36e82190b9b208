"""A Django project that uses the blocking API while it is imported, and in its views."""

import atexit
import os
import threading
import time
from contextlib import closing

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import JsonResponse
from django.urls import path

from trimq import Start, blocking, uwsgi
from trimq.app import App
from trimq.runtime import Runtime

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    DEBUG_PROPAGATE_EXCEPTIONS=True,
)
django.setup()
app = App()


@app.task
def mail(number: int) -> None:
    pass


def query(value):
    """Django refuses this if it sees a running event loop.

    It has a connection of its own, because greenlets share the usual one if Django is imported before gevent patches.
    """
    with closing(connections.create_connection("default")) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT %s", [value])
        return cursor.fetchone()[0]


def send(request, number):
    mail.blocking.send(number)
    return JsonResponse({"number": query(number), "pid": os.getpid()})


def tell(request):
    return JsonResponse({"id": blocking.shared().send("news", "hello").id})


def listen(request):
    """Run a handler until `tell` has been called."""
    heard = []

    def handle(message):
        heard.append(query(message.text))
        consumer.stop()

    with blocking.shared().pop("news", group="listeners", start=Start.FIRST) as consumer:
        blocking.shared().send("listening", "now")
        consumer.run(handle)
    return JsonResponse({"heard": heard})


def keep_background_thread_idle():
    """A worker that uWSGI forks while this thread runs may hang, as trimq warns."""
    is_idle, gate = threading.Event(), threading.Lock()
    gate.acquire()
    atexit.register(gate.release)
    Runtime.current().soon(lambda: (is_idle.set(), gate.acquire()))
    is_idle.wait()
    time.sleep(0.05)


urlpatterns = [path("send/<int:number>", send), path("tell", tell), path("listen", listen)]
application = get_wsgi_application()
if os.environ["AT_IMPORT"] == "shared":
    blocking.shared().send("started", "now")
    if uwsgi.forks_without_python():
        keep_background_thread_idle()
if os.environ["AT_IMPORT"] == "block":
    with blocking.connect() as mq:
        mq.send("started", "now")
