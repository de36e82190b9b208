"""Celery on trimq: a transport for kombu, Celery's messaging library. See `docs/celery.md`.

    import trimq.celery                # registers trimq://

    app = Celery("shop", broker="trimq://127.0.0.1:9876")
    app.conf.task_acks_late = True     # a task that dies with its worker runs again

`transport` and `channel` implement kombu's interface in the caller's thread. The network is served by one background
thread per process (`runtime`), in which everything else runs: `session` sends, `tasks` consumes task queues, and
`feeds` reads broadcasts, events and replies.
"""

from kombu.transport import TRANSPORT_ALIASES

from trimq.celery import worker
from trimq.celery.channel import Channel
from trimq.celery.transport import Transport

__all__ = ["Channel", "Transport"]

TRANSPORT_ALIASES["trimq"] = "trimq.celery:Transport"
worker.install()
