"""The log messages that the simulation matches exist in the source. Rewording one would silently disable its check."""

from tests.docs.helpers.troubleshooting import texts
from tests.sim.run import QUARANTINED, REACHED_BY_LOG
from tests.support.bugs import BUG_MESSAGES


def test_matched_log_messages_exist() -> None:
    assert [message for message in (*BUG_MESSAGES, QUARANTINED, *REACHED_BY_LOG) if f'"{message}"' not in texts()] == []
