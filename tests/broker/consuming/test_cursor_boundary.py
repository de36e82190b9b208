"""Leases have one owner: only the tables and the cursor, with its `Change`, build their ops or read their table."""

import ast
from pathlib import Path

import broker

ROOT = Path(broker.__file__).parent
OPS = {"LeasePut", "PopCopied", "PopDone", "PopTake", "PopHide", "OrderTake"}
READS = {"queue", "places", "copied"}


def uses(path):
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Call) and OPS.intersection(ast.unparse(node.func).split(".")):
            yield ast.unparse(node.func)
        if isinstance(node, ast.Attribute) and node.attr in READS and getattr(node.value, "attr", "") == "pop":
            yield ast.unparse(node)


def test_only_the_cursor_builds_lease_ops_or_reads_leases():
    users = {str(path.relative_to(ROOT)) for path in ROOT.rglob("*.py") if any(uses(path))}
    assert {name for name in users if not name.startswith("metadata/")} == {
        "consuming/position/cursor.py",
        "consuming/position/change.py",
    }
