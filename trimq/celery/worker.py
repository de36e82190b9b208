"""Adapts a Celery worker whose broker is trimq. Other workers and programs that only send are not affected."""

from __future__ import annotations

import os
import sys
from base64 import b64decode
from collections.abc import Callable
from datetime import datetime
from functools import cache, partial, wraps
from typing import Any

from celery import signals
from kombu import Message
from kombu.exceptions import DecodeError
from kombu.serialization import prepare_accept_content

from trimq.celery.envelope import Envelope, parse_eta
from trimq.logs import library_log

__all__ = ["eta_in_body", "has_room", "install", "is_running", "keeps_up", "mark_revoked", "warn_unavailable"]

log = library_log(__name__)

_controller: Any = None
"""Celery's `WorkController`, in a worker that uses trimq."""
_controller_pid = 0


def install() -> None:
    signals.worker_init.connect(_adapt, weak=False)


def is_running() -> bool:
    """Return whether this process is a Celery worker that uses trimq."""
    return _controller is not None


def has_room(unsettled: int, *, alone: bool) -> bool:
    """Return whether a further task would start at once or, with `alone`, be the only one. True outside a worker."""
    return not _owns_pool() or _unfinished(unsettled) < (1 if alone else _capacity())


def keeps_up(unsettled: int) -> bool:
    """Return whether at most one task is unfinished, and a further one would start at once."""
    return _unfinished(unsettled) <= 1 and has_room(unsettled, alone=False)


def _owns_pool() -> bool:
    """Return whether this is the worker's main process. The pool's processes only inherit the controller."""
    return _controller is not None and _controller_pid == os.getpid()


def _unfinished(unsettled: int) -> int:
    if not _owns_pool():
        return unsettled
    from celery.worker import state

    return max(unsettled, len(state.reserved_requests))


def _capacity() -> int:
    """Return how many tasks the worker can run at once. Some pools report only their present size."""
    pool, autoscaler = _controller.pool, getattr(_controller, "autoscaler", None)
    if autoscaler is not None and not pool.is_green and hasattr(pool, "grow"):
        return int(autoscaler.max_concurrency)
    return int((pool.limit if pool.is_green else pool.num_processes) or 1)


def eta_in_body(envelope: Envelope) -> datetime | None:
    """Return the eta of a task in protocol 1, or None. A worker discards a revoked one without waiting."""
    if _controller is None or "eta" in envelope["headers"]:
        return None
    from celery.worker import state

    try:
        is_encoded = envelope["properties"].get("body_encoding") == "base64"
        body = Message(
            b64decode(envelope["body"]) if is_encoded else envelope["body"],
            content_type=envelope["content-type"],
            content_encoding=envelope["content-encoding"],
            headers=envelope["headers"],
            accept=prepare_accept_content(_controller.app.conf.accept_content),
        ).decode()
        return None if body.get("id") in state.revoked else parse_eta(body.get("eta"))
    except Exception:  # another protocol, or the worker will reject it with the reason
        return None


def mark_revoked(task_id: str) -> None:
    """Make the worker discard this task when it receives it."""
    if (state := sys.modules.get("celery.worker.state")) is not None:
        state.revoked.add(task_id)


@cache
def warn_unavailable(topic: str) -> None:
    log.warning(
        "remote control or events are disabled for this process: they need the rights to send to and consume a topic",
        extra={"topic": topic},
    )


def _adapt(sender: Any, **_: Any) -> None:
    from celery import bootsteps
    from celery.worker.consumer import Consumer, Gossip, Mingle

    with sender.app.connection_for_read() as connection:
        if connection.transport.driver_type != "trimq":
            return
    global _controller, _controller_pid
    _controller, _controller_pid = sender, os.getpid()
    _watch_requests()
    _keep_undecodable()
    _finish_uncancellable()
    _discard_without_backend()
    for step in (Mingle, Gossip):  # Celery enables these only for listed transports
        step.compatible_transports = {*step.compatible_transports, "trimq"}

    class PromptAcks(bootsteps.Step):  # type: ignore[misc]  # Celery has no types
        def __init__(self, consumer: Any, **options: Any) -> None:
            super().__init__(consumer, **options)
            _wake_on_call_soon(consumer)

    steps = sender.app.steps["consumer"]
    if not hasattr(Consumer, "call_soon_ack") and not any(step.name == PromptAcks.name for step in steps):
        steps.add(PromptAcks)


def _tell(message: Any, event: str, *args: str) -> None:
    """Call a method of a message's channel, if that is trimq's."""
    if (listener := getattr(getattr(message, "channel", None), event, None)) is not None:
        listener(message.delivery_tag, *args)


def _trace_in_process(trace: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Return the tracer's own error as the task's failure. Only the prefork pool would report it to the request."""
    from billiard.einfo import ExceptionInfo

    try:
        return trace(*args, **options)
    except Exception:
        log.exception("a task failed outside its body")
        return 1, ExceptionInfo(internal=True), None


def _reason_to_keep(error: BaseException, exc_info: Any, *, is_returned: bool) -> str | None:
    """Return why a failed task becomes a dead letter, or None if Celery's settings decide."""
    from celery.exceptions import OperationalError, Reject, TaskPredicate, Terminated

    if isinstance(error, Reject) and not error.requeue:  # Celery first stores a result, which can fail
        return "rejected by the consumer"
    if isinstance(error, TaskPredicate | Terminated | KeyboardInterrupt):
        return None
    if getattr(exc_info, "internal", False) or not is_returned:
        return f"it failed outside its body, before or after it ran: {error!r}"
    # Celery 5.7 reports this like an error of the body, and only the traceback's text survives a prefork pool.
    if isinstance(error, OperationalError) and "in _dispatch_callbacks_and_chain" in exc_info.traceback:
        return f"it ran, but the next task of its chain could not be sent: {error!r}"
    return None


@cache
def _discard_without_backend() -> None:
    """Keep the worker running if it cannot store the result of a revoked, expired or unregistered task."""
    from celery.worker.consumer import Consumer
    from celery.worker.request import Request

    announce_revoked, on_unknown_task = Request._announce_revoked, Consumer.on_unknown_task

    def announcing(request: Any, *args: Any, **options: Any) -> None:
        try:
            announce_revoked(request, *args, **options)
        except Exception:
            log.exception("cannot record that a task was revoked", extra={"id": request.id})
            request.acknowledge()
            request._already_revoked = True

    def refusing(consumer: Any, body: Any, message: Any, exc: Exception) -> None:
        try:
            on_unknown_task(consumer, body, message, exc)
        except Exception:
            if not message.acknowledged:
                raise
            log.exception("cannot record that a task is not registered")

    Request._announce_revoked, Consumer.on_unknown_task = announcing, refusing


@cache
def _finish_uncancellable() -> None:
    """Let a task finish if its pool cannot cancel it. In a solo pool, that error would fail and acknowledge it."""
    from celery.worker.request import Request

    cancel = Request.cancel

    def cancelling(request: Any, *args: Any, **options: Any) -> None:
        try:
            cancel(request, *args, **options)
        except NotImplementedError:
            if request.acknowledged:
                raise
            log.warning("this pool cannot cancel a task, so it keeps running", extra={"id": request.id})

    Request.cancel = cancelling


@cache
def _keep_undecodable() -> None:
    """Make a message that cannot be decoded a dead letter. Celery logs and acknowledges it."""
    from celery.worker.consumer import Consumer
    from celery.worker.request import Request

    on_decode_error, init = Consumer.on_decode_error, Request.__init__

    @wraps(init)
    def validating(request: Any, *args: Any, **options: Any) -> None:
        init(request, *args, **options)
        if not hasattr(request.kwargs, "items"):  # the pool would report success without running the task
            raise DecodeError("its keyword arguments are not a mapping")

    def rejecting(consumer: Any, message: Any, exc: Exception) -> Any:
        _tell(message, "task_rejected", f"the worker cannot decode it: {exc}")
        return on_decode_error(consumer, message, exc)

    Consumer.on_decode_error, Request.__init__ = rejecting, validating


@cache
def _watch_requests() -> None:
    """Tell the channel how its tasks end. Celery requeues a killed task in the same way as one that asks for it."""
    from billiard.einfo import ExceptionWithTraceback
    from celery.app.trace import fast_trace_task, trace_task_ret
    from celery.exceptions import TimeLimitExceeded, WorkerLostError
    from celery.worker import state, strategy
    from celery.worker.request import Request

    acknowledge, on_failure, on_timeout = Request.acknowledge, Request.on_failure, Request.on_timeout

    def acknowledging(request: Any) -> Any:
        if not request.acknowledged:
            _tell(request.message, "task_finished")
        return acknowledge(request)

    def failing(request: Any, exc_info: Any, send_failed_event: bool = True, return_ok: bool = False) -> Any:
        error = exc_info.exception
        if isinstance(error, ExceptionWithTraceback):
            error = error.exc
        is_killed = isinstance(error, WorkerLostError | TimeLimitExceeded | MemoryError | SystemExit)
        if is_killed and state.should_terminate is None:
            _tell(request.message, "task_killed")
        if not is_killed and (reason := _reason_to_keep(error, exc_info, is_returned=return_ok)):
            _tell(request.message, "task_rejected", reason)
        return on_failure(request, exc_info, send_failed_event, return_ok)

    def timing_out(request: Any, soft: bool, *args: Any, **options: Any) -> Any:
        if not soft and state.should_terminate is None:
            _tell(request.message, "task_killed")
        try:
            return on_timeout(request, soft, *args, **options)
        except Exception:  # settle it as Celery would have after storing the failure
            if not soft and getattr(request.task, "acks_on_timeout", request.task.acks_on_failure_or_timeout):
                request.acknowledge()
            elif not soft:
                request.reject(requeue=True)
            raise

    def settling(callback: Callable[..., Any]) -> Callable[..., Any]:
        """Celery leaves a task unsettled if its last callback raises. Its lease would be extended for ever."""

        @wraps(callback)
        def call(request: Any, *args: Any, **options: Any) -> Any:
            try:
                return callback(request, *args, **options)
            except BaseException:
                if state.should_terminate is None and hasattr(request.message.channel, "task_killed"):
                    state.task_ready(request)
                    _tell(request.message, "task_killed")
                    request.reject(requeue=True)
                raise

        return call

    def create_request_class(base: Any, task: Any, pool: Any, *args: Any, **options: Any) -> Any:
        if not pool.uses_semaphore:  # all pools but prefork
            trace = fast_trace_task if task.app.use_fast_trace_task else trace_task_ret
            options["trace"] = partial(_trace_in_process, options.get("trace") or trace)
        made = create(base, task, pool, *args, **options)
        made.on_success, made.on_failure = settling(made.on_success), settling(made.on_failure)
        return made

    create, strategy.create_request_cls = strategy.create_request_cls, create_request_class
    Request.acknowledge, Request.on_failure, Request.on_timeout = acknowledging, failing, timing_out


def _wake_on_call_soon(consumer: Any) -> None:
    """Wake the consumer when the pool acknowledges a task. Before Celery 5.7, that could take up to two seconds."""
    call_soon = consumer.call_soon

    @wraps(call_soon)
    def call_and_wake(*args: Any, **options: Any) -> Any:
        promise = call_soon(*args, **options)
        if (connection := consumer.connection) is not None and hasattr(connection.transport, "interrupt"):
            connection.transport.interrupt()
        return promise

    consumer.call_soon = call_and_wake
