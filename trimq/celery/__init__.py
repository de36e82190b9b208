"""Celery on trimq: a transport for kombu, Celery's messaging library. See `docs/reference/celery.md`.

    import trimq.celery                # registers trimq://

    app = Celery("shop", broker="trimq://127.0.0.1:9876")
    app.conf.task_acks_late = True     # redeliver a task if its worker dies

`transport` and `channel` implement kombu's interface in the caller's thread. Everything else, including all network
I/O, runs in the process's background thread (`trimq.runtime`): `session` sends, `tasks` consumes task queues, and
`feeds` reads broadcasts, events and replies.
"""

from kombu.transport import TRANSPORT_ALIASES

from trimq.celery import worker
from trimq.celery.channel import Channel
from trimq.celery.transport import Transport

__all__ = ["Channel", "Transport"]

TRANSPORT_ALIASES["trimq"] = "trimq.celery:Transport"
worker.install()
