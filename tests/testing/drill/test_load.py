"""The drill's load keeps its rate while sends wait, and does not grow without bound in a process that is too slow."""

import pytest
import trio
import trio.testing

from trimq.testing.drill.load import DrillHistory, run_sender


class Sender:
    """Each send takes `cpu_s` of the process's time, and then waits three seconds for its response."""

    def __init__(self, clock: trio.testing.MockClock, cpu_s: float) -> None:
        self.clock, self.cpu_s, self.history, self.sent = clock, cpu_s, DrillHistory(), 0

    async def send_one(self) -> None:
        self.sent += 1
        self.clock.jump(self.cpu_s)
        await trio.sleep(3)


@pytest.mark.trio
@pytest.mark.parametrize(("cpu_s", "sent", "unsent"), [(0, 2_500, 0), (0.02, 500, 2_000)])
async def test_it_stops_in_time_and_counts_what_it_has_not_sent(autojump_clock, cpu_s, sent, unsent) -> None:
    sender, stop = Sender(autojump_clock, cpu_s), trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_sender, sender, 250, stop)
        await trio.sleep(10)
        stop.set()
    assert trio.current_time() < 15
    assert sender.sent == pytest.approx(sent, rel=0.1)
    assert sender.history.unsent == pytest.approx(unsent, rel=0.1)
