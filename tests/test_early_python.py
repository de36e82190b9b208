"""The source avoids what early releases of Python 3.11 get wrong. Debian 12 has 3.11.2."""

import ast

from tests.support.selection import ROOT


def test_nothing_is_raised_inside_except_star():
    """They wrap that exception in a group, so its handlers miss it."""
    paths = [path for package in ("broker", "namesrv", "raft", "trimq") for path in (ROOT / package).rglob("*.py")]
    raising = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in paths
        if b"except*" in (source := path.read_bytes())
        for statement in ast.walk(ast.parse(source))
        if isinstance(statement, ast.TryStar)
        for handler in statement.handlers
        for node in ast.walk(handler)
        if isinstance(node, ast.Raise) and node.exc is not None
    ]
    assert raising == []
