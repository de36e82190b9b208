"""Features delegate to `Topic` and `Queue`. They do not test a topic's kind or parse a retry topic's name."""

from __future__ import annotations

import ast
from pathlib import Path

import broker

ROOT = Path(broker.__file__).parent
MODEL = (
    "metadata/",
    *(f"topics/{name}.py" for name in ("queue", "chained", "resolver", "owners", "keys", "mapping_forms", "copies")),
    *(f"consuming/{name}.py" for name in ("subscriptions/registry", "backlog/lag", "lite/backlog")),
    "producing/pipeline.py",
    "topics/read_only.py",
)
MOVE_PROTOCOL = (
    "logical/moves.py",
    "logical/ownership.py",
    "logical/chain_items.py",
    "logical/routes.py",
    "logical/sends.py",
    "logical/transit.py",
)
KIND_ATTRIBUTES = {"compacted", "prioritised", "lite", "logical", "is_logical", "mapping"}
KIND_CLASSES = {"LogicalTopic", "LogicalTopicPut", "CompactedTopicPut"}
STRING_METHODS = {"startswith", "removeprefix", "partition", "split"}


def offences(source: str) -> list[str]:
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=owner, attr=name) if name in KIND_ATTRIBUTES:
                # The store and the state use this name for their compacted blocks, by queue key. They do not deal with
                # topics.
                if name != "compacted" or not ast.unparse(owner).endswith(("queues", "_state", "self")):
                    found.append(ast.unparse(node))
            case ast.Name(id=name) if name in KIND_CLASSES:
                found.append(name)
            case ast.Call(func=ast.Attribute(attr=method), args=[first, *_]) if method in STRING_METHODS:
                if "RETRY" in ast.unparse(first):
                    found.append(ast.unparse(node))
    return found


def test_each_kind_of_violation_is_detected():
    source = "t.compacted; isinstance(t, LogicalTopic); name.startswith(RETRY_PREFIX); t.name; store.queues.compacted"
    assert len(offences(source)) == 3


def test_only_the_model_and_the_move_protocol_know_kinds_and_retry_names():
    sources = {path.relative_to(ROOT).as_posix(): path for path in ROOT.rglob("*.py")}
    outside = {name: path for name, path in sources.items() if not name.startswith((*MODEL, *MOVE_PROTOCOL))}
    assert len(outside) > 100
    assert {name: found for name, path in outside.items() if (found := offences(path.read_text("utf-8")))} == {}
