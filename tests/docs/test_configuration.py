"""The configuration reference matches the code."""

from __future__ import annotations

import pytest

from broker.config import BrokerConfig, parse_settings
from tests.docs.configuration import DOCUMENT, Key, broker_keys, document, namesrv_keys


def test_the_page_is_up_to_date() -> None:
    assert DOCUMENT.read_text(encoding="utf-8") == document(), "run: python -m tests.docs.configuration"


@pytest.mark.parametrize("key", broker_keys().values(), ids=lambda key: key.name)
def test_a_broker_that_is_given_the_defaults_shown_has_the_defaults(key: Key) -> None:
    if key.shown and key.name != "fetchNamesrvAddrByAddressServer":
        assert parse_settings({key.name: key.shown}).config == BrokerConfig()


def test_a_name_server_reads_the_defaults_shown_as_its_defaults() -> None:
    for key in namesrv_keys().values():
        if key.shown:
            assert key.parser.parse(key.name, key.shown) == key.default
