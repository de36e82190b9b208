"""Names the running job in an application's log lines."""

from __future__ import annotations

import logging

from trimq.client.attempt import Attempt
from trimq.client.waits import running_delivery

__all__ = ["JobIdFilter"]


class JobIdFilter(logging.Filter):
    """A filter for a log handler. It sets each record's `job_id` to the id of the running job or message, or to "-".

    For example:

        handler = logging.StreamHandler()
        handler.addFilter(JobIdFilter())
        handler.setFormatter(logging.Formatter("%(levelname)s [%(job_id)s] %(message)s"))
        logging.getLogger("shop").addHandler(handler)
    """

    def filter(self, record: logging.LogRecord) -> bool:
        attempt = running_delivery.get()
        message = attempt.engine.runner.active.get(attempt) if isinstance(attempt, Attempt) else None
        vars(record).setdefault("job_id", "-" if message is None else message.id)
        return True
