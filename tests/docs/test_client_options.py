"""Every client option is documented with its default."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from dataclasses import fields
from math import inf
from pathlib import Path
from typing import Any

import pytest

import trimq

DOCS = Path(__file__).resolve().parents[2] / "docs/reference"
PAGE = "".join((DOCS / f"{name}.md").read_text(encoding="utf-8") for name in ("client", "sending", "consuming"))
IN_WORDS = {"limits", "allocation", "filter", "client_id", "namesrv", "start"}
"""Options whose defaults are objects, or are computed on demand."""


def rows(name: str) -> list[str]:
    """The defaults that the page's tables give for an option of this name."""
    return re.findall(rf"^\| `{name}` \| ([^|]*) \|", PAGE, re.MULTILINE)


@pytest.mark.parametrize(
    "function", [trimq.connect, trimq.Client.producer, trimq.Client.subscribe, trimq.Client.pop, trimq.Limits]
)
def test_options_are_listed_with_their_defaults(function: Callable[..., Any]) -> None:
    for name, parameter in inspect.signature(function).parameters.items():
        if name in ("self", "topic"):
            continue
        assert rows(name), f"{name} is missing"
        if name not in IN_WORDS and parameter.default not in (inspect.Parameter.empty, inf):
            shown = (
                "64 MiB"
                if parameter.default == 64 << 20
                else f"{parameter.default:g}"
                if name == "process_s" and parameter.default is not None
                else parameter.default
            )
            assert f"`{shown}`" in rows(name)


def test_message_fields_are_listed() -> None:
    for field in fields(trimq.Message):
        if not field.name.startswith("_") and field.name not in ("topic", "body"):
            assert re.search(rf"^\| .*`{field.name}`.* \|", PAGE, re.MULTILINE), field.name


def test_the_attributes_of_a_received_message_are_listed() -> None:
    properties = [name for name, member in vars(trimq.Received).items() if isinstance(member, property)]
    for name in {*properties, *(field.name for field in fields(trimq.Received))} - set(dir(trimq.Message)):
        assert name.startswith("_") or re.search(rf"^\| [^|]*`{name}`[^|]* \|", PAGE, re.MULTILINE), name


def test_every_error_is_listed() -> None:
    leaves = {"NotStored", "SendUnknown", "BadRequest", "NoRoute", "NoReply", "Busy", "Denied", "Disconnected"}
    assert leaves <= set(trimq.errors.__all__)
    for name in (*leaves, "BrokerError", "ConnectFailed"):
        assert re.search(rf"^\| .*`{name}`.* \|", PAGE, re.MULTILINE), name
