"""The row of skipped messages, against a set."""

from hypothesis import given
from hypothesis import strategies as st

from broker.metadata.skips import NO_SKIPS, RANGES_MAX, SKIPS, Cause, gaps, runs

OFFSETS = st.sets(st.integers(0, 40))
CAUSES = st.sampled_from([Cause.DELETED, Cause.UNDELIVERED, Cause.RESET])


@given(st.lists(st.tuples(OFFSETS, CAUSES) | st.integers(0, 40), max_size=8))
def test_it_knows_why_each_message_was_skipped_until_a_reset_repeats_it(steps):
    skips, model = NO_SKIPS, {}
    for step in steps:
        if isinstance(step, int):
            skips, model = skips.after_reset(step, step + 1, 1), {at: cause for at, cause in model.items() if at < step}
        else:
            new = sorted(step[0] - model.keys())
            skips = skips.including((*run, step[1]) for run in runs(new))
            model |= dict.fromkeys(new, step[1])
        assert {at: cause for at in range(42) if (cause := skips.cause(at)) is not None} == model
    assert SKIPS.value.decode(SKIPS.value.encode(skips)) == skips


def test_a_full_row_never_takes_a_skipped_message_for_done():
    skipped = range(0, 8 * RANGES_MAX, 2)
    skips = NO_SKIPS.including((at, at + 1, Cause.RESET) for at in skipped)
    assert len(skips.ranges) == RANGES_MAX
    assert {skips.cause(at) for at in skipped} == {Cause.UNCLEAR, Cause.RESET}
    assert skips.cause(skipped[-1] - 1) is None


@given(OFFSETS, st.integers(0, 40), st.integers(0, 40))
def test_gaps_are_the_rest_of_a_range(taken, first, end):
    assert list(gaps(first, end, runs(sorted(taken)))) == runs(at for at in range(first, end) if at not in taken)
