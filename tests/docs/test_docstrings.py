"""Runs the examples in the docstrings of the public API, each in a new `Shop` that supplies its variables.

Every statement of an example must run. A call of `print` stops the example's consumers, which ends an endless loop.
Afterwards, what the example has only declared is used: its tests are called, and its handlers and tasks get messages.
"""

import ast
import inspect
import re
from decimal import Decimal
from functools import partial

import pytest

import trimq
from tests.docs.api import PAGES, entries, examples_in
from tests.docs.helpers.api_source import find, own_members, tree_of
from tests.docs.helpers.shop import IMPORTS, WITHIN_S, Shop
from trimq import blocking
from trimq.app import App, Task
from trimq.client.callbacks import failure_observers
from trimq.testing.service import open_service

ENTRIES = [entry for file in PAGES for entry in entries(file)]
CONSUMERS = trimq.PushConsumer, trimq.PopConsumer, blocking.PushConsumer, blocking.PopConsumer
UNPROVOKED = "trimq.errors.TrimqError", "trimq.errors.SendUnknown"
"""The `except` clauses that need not run, because they take an outage."""
ONLY_RETURNED = """
    Receipt SendStatus Reply Batch Rebalance ProducerStatistics JobState JobFailure FailedRow SimNode
    Redriven DeadLetterQueue Reasons Reason Topic TopicInfo TopicDetails Lag QueueLag OffsetChange MessagePage Timed
    JobPage TaskSummary Schedule Account Outcome DeadLetterMessage RotationUnconfirmed
"""
"""The classes that users only get from a call. `Outcome` is that of `trimq.admin`."""


def all_examples():
    """Return each example once, with its title. Those of the blocking API's methods are run too."""
    docs = {entry.title: entry.doc for entry in ENTRIES}
    for module in "trimq.blocking.client", "trimq.blocking.admin":
        for name in [node.name for node in tree_of(module).body if isinstance(node, ast.ClassDef)]:
            docs |= {f"blocking.{name}.{each.name}": each.doc for each in own_members(find(module, name)).values()}
    found = {}
    for title, doc in docs.items():
        for source in examples_in(doc):
            found.setdefault((source, is_blocking(title), "PushConsumer" in title), title)
    return [pytest.param(title, source, id=title) for (source, _, _), title in found.items()]


def is_blocking(title):
    return title.startswith(("blocking.", "trimq.blocking"))


class Statements(ast.NodeTransformer):
    """Has each simple statement remove its line from `missing` when it ends, or if it should not, when it starts."""

    def __init__(self):
        self.missing, self._raising = set(), set()

    def visit(self, node):
        if isinstance(node, ast.ExceptHandler) and ast.unparse(node.type) in UNPROVOKED:
            return node
        if isinstance(node, ast.Try) and any(ast.unparse(each.type) not in UNPROVOKED for each in node.handlers):
            self._raising.add(node.body[-1])
        if not isinstance(node, ast.stmt) or hasattr(node, "body"):
            return self.generic_visit(node)
        self.missing.add(node.lineno)
        mark = ast.parse(f"missing.discard({node.lineno})").body[0]
        leaves = isinstance(node, ast.Return | ast.Raise | ast.Break) or node in self._raising
        return [mark, node] if leaves else [node, mark]


def undefined_in(tree):
    """Return the names that an example uses, and never defines."""
    nodes = list(ast.walk(tree))
    names = [node for node in nodes if isinstance(node, ast.Name)]
    defined = {node.id for node in names if isinstance(node.ctx, ast.Store)}
    defined |= {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
    defined |= {node.arg for node in nodes if isinstance(node, ast.arg)}
    return {node.id for node in names} - defined


def use_declarations(source, names, shop, value_of):
    for name in re.findall(r"def (test_\w+)", source):
        names[name](*map(value_of, inspect.signature(names[name]).parameters))
    if "def check(" in source:
        assert isinstance(shop.mq._portal.call(partial(names["check"], shop.message._inner)), trimq.Outcome)
    if "FastAPI(" in source:
        with shop.mq._portal.open(names["api"].lifespan(names["api"]), None, WITHIN_S, "lifespan"):
            shop.bill.blocking.send(42, Decimal(30))
    if "@app." in source:
        with open_service(names["app"], shop.namesrv) as service:
            for task in [each for each in names.values() if isinstance(each, Task)]:
                wanted = inspect.signature(task).parameters
                task.blocking.send(42, *[Decimal(30)] * ("amount" in wanted))
            service.drain(timeout=WITHIN_S)


@pytest.mark.timeout(3 * WITHIN_S)
@pytest.mark.parametrize(("title", "source"), all_examples())
def test_the_example_runs(title, source, request, tmp_path, monkeypatch):
    def value_of(name):
        return request.getfixturevalue(name) if name.startswith("mq") else getattr(shop, name)

    def stop(*words):
        print(*words)
        for consumer in [each for each in names.values() if isinstance(each, CONSUMERS)]:
            consumer.stop()

    async def handle(message):
        stop(message.json())

    def observe(_, error):
        errors.extend([error] if error else [])

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(App, "_run", lambda app, backend, end, _, run=App._run: run(app, backend, end, end.set))
    statements, errors = Statements(), []
    names = IMPORTS | {"__name__": "__main__", "missing": statements.missing, "print": stop, "handle": handle}
    failure_observers.append(observe)
    request.addfinalizer(partial(failure_observers.remove, observe))

    with Shop(title, source, monkeypatch) as shop:
        has_own_cluster = re.search(r"def test_|mq_app|mq_cluster|Thread\(", source)
        if not has_own_cluster:
            shop.stock()
            source = source.replace("127.0.0.1:9876", shop.namesrv)
        tree = ast.parse(source)
        given = sorted(undefined_in(tree) & {*dir(shop), "mq_app", "mq_cluster"})
        names |= {name: shop.mq if name == "mq" else value_of(name) for name in given}
        code = compile(statements.visit(tree), title, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        is_async = code.co_flags & inspect.CO_COROUTINE
        wrapped = {name: names[name]._inner for name in given if hasattr(names[name], "_inner")}
        if is_blocking(title):
            assert not re.search(r"\b(async|await)\b", source)
            exec(code, names)
        elif is_async or wrapped:  # it gets the asynchronous objects behind the shop's, in their event loop
            names |= wrapped
            (shop.mq._portal.call if is_async else shop.mq._portal.act)(partial(eval, code, names))
        else:
            exec(code, names)
        use_declarations(source, names, shop, value_of)

    assert not errors
    assert not statements.missing, f"these lines have not run:\n{source}"


def test_what_users_call_has_an_example():
    """Methods need one only where it shows more than the signature. Type aliases and most errors need none."""

    def needs_example(entry):
        if isinstance(entry.definition.node, ast.ClassDef):
            name = re.match(r"(?:class )?([\w.]+)", entry.signature)[1]
            is_plain = name.startswith("trimq.errors.") or "(TypedDict)" in entry.signature
            return name == "trimq.Outcome" or not (is_plain or entry.title in ONLY_RETURNED.split())
        return entry.definition.is_function and entry.definition.node in tree_of(entry.definition.module).body

    assert not [e.title for e in ENTRIES if e.definition and needs_example(e) and not examples_in(e.doc)]
