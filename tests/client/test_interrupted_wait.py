"""Ctrl-C can arrive between any two statements of a Trio program."""

import signal

import pytest
import trio

from trimq.client.timing import _Sleeper


def test_ctrl_c_just_before_a_wait_leaves_no_task_to_wake(monkeypatch, interruptible):
    sleep, sleeper = trio.lowlevel.wait_task_rescheduled, _Sleeper()

    def interrupted(abort):
        if abort == sleeper._cancelled:  # the event loops of other threads call this function too
            signal.raise_signal(signal.SIGINT)
        return sleep(abort)

    async def main():
        with pytest.raises(KeyboardInterrupt):
            await sleeper.wait()
        sleeper.set()
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(trio.lowlevel, "wait_task_rescheduled", interrupted)
    trio.run(main)
