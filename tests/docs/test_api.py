"""The pages of the Python API are up to date, and have every public name."""

from __future__ import annotations

import inspect
import re
from importlib import import_module

import pytest

import trimq
from tests.docs.api import FOLDER, INTERNAL, PAGES, documents, entries


def test_the_pages_are_up_to_date():
    written = {path.name: path.read_text(encoding="utf-8") for path in FOLDER.iterdir()}
    assert written == documents(), "run: python -m tests.docs.api"


def test_no_two_headings_have_the_same_anchor():
    """GitHub and MkDocs would number them differently."""
    for text in documents().values():
        anchors = [re.sub(r"[^\w ]", "", each.lower()) for each in re.findall(r"(?m)^#+ (.*)", text)]
        assert not [each for each in anchors if anchors.count(each) > 1]


@pytest.mark.parametrize("module", ["trimq", "trimq.app", "trimq.outbox", "trimq.errors"])
def test_every_public_name_has_an_entry(module):
    listed = " ".join(names for page in PAGES.values() for home, names in page.names if home == module)
    missing = set(import_module(module).__all__) - set(re.findall(r"\w+", listed)) - {"errors"}  # it has a page
    assert not missing, "list it in tests/docs/api.py"


@pytest.mark.parametrize("name", ["Admin", "Client", "Producer", "Received", "PushConsumer", "LiteConsumer"])
def test_every_method_has_an_entry_with_its_parameters(name):
    """The pages come from the source text, and must agree with what Python makes of it."""
    shown = {entry.title: entry.signature for file in PAGES for entry in entries(file)}
    for member, method in inspect.getmembers(getattr(trimq, name), inspect.isfunction):
        if not member.startswith("_") and member not in INTERNAL.get(name, "").split():
            last = shown[f"{name}.{member}"].rpartition("def ")[2]
            assert re.findall(r"(\w+): ", last.replace("lambda _:", "")) == [*inspect.signature(method).parameters][1:]
