"""Generates `docs/reference/api/` from the docstrings: run `python -m tests.docs.api` after a change."""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache

from tests.docs.helpers import api_source as source
from tests.docs.helpers.api_source import Definition

__all__ = ["FOLDER", "PAGES", "Entry", "documents", "entries", "examples_in"]

FOLDER = source.ROOT / "docs/reference/api"
MARK = "<!-- written by `python -m tests.docs.api` -->"
INDEX = f"""\
# Python API

{MARK}

These pages have the signatures and docstrings of trimq's Python API, as an editor shows them. The examples come from a
shop and leave out most imports: `mq` is a [client](client.md#connect), `app` an [`App`](app.md#app), `bill` one of its
[tasks](app.md#apptask), and `Order` and `Invoice` are dataclasses.

| page | contents |
|---|---|
"""


@dataclass(frozen=True)
class Page:
    title: str
    contents: str
    introduction: str
    """Text, or the name of the module whose docstring it is."""
    names: list[tuple[str, str]]
    """Modules, each with the names that users import from it. `Class()` is one that they construct."""


PAGES = {
    "app.md": Page(
        "Applications and tasks",
        "`trimq.app`: an `App` with its handlers, tasks and jobs",
        "trimq.app",
        [
            ("trimq.app", "App() Task Job JobFailed injected JobIdFilter()"),
            ("trimq.tasks", "JobStatus JobState JobFailure"),
            ("trimq.tasks.task", "BlockingTask"),
            ("trimq.tasks", "BlockingJob"),
            ("trimq.tasks.declaring", "TaskOptions"),
            ("trimq.app", "HandlerOptions Middleware CallNext Hook"),
        ],
    ),
    "client.md": Page(
        "The client library",
        "`trimq`: connecting, producers, consumers, messages and options, and `trimq.blocking`",
        "trimq",
        [
            ("trimq", "connect Client Message() Receipt SendStatus Reply Producer SendStream Transaction Outcome"),
            ("trimq", "Received Retry() Suspend() DeadLetter() InvalidBody"),
            ("trimq", "PushConsumer PopConsumer LiteConsumer PullConsumer Table"),
            ("trimq", "Tag() Sql() Start Limits() RetryPolicy() Exponential() Queue() Batch Rebalance"),
            ("trimq", "Averagely() AveragelyByCircle() ByConfig() ByMachineRoom() ConsistentHash()"),
            ("trimq", "MachineRoomNearby()"),
            ("trimq.client.model", "MessageFields Filter Position"),
            ("trimq.client.options", "ConnectOptions"),
            ("trimq.client.producer", "ProducerStatistics"),
            ("trimq.client.transactions", "Checker"),
            ("trimq.blocking", ". connect shared Client.outbox PushConsumer.get PushConsumer.poll PushConsumer.run"),
            ("trimq.blocking", "PopConsumer.get PopConsumer.poll PopConsumer.run PopConsumer.keeping_invisible"),
        ],
    ),
    "outbox.md": Page(
        "Outbox",
        "`trimq.outbox`: sending messages as part of a database transaction",
        "trimq.outbox",
        [("trimq.outbox", "create put put_async open_relay Relay pending failed FailedRow forget")],
    ),
    "admin.md": Page(
        "Administration",
        "`mq.admin`: topics, consumer groups, jobs, dead letters, schedules, brokers and accounts",
        "The methods of `Admin` are followed by their most common result types. The others are in the modules of"
        " `trimq.admin`. The [admin library](../admin.md) lists the methods by subject.",
        [
            ("trimq", "Admin"),
            ("trimq.admin.dead_letters", "DeadLetters DeadLetterMessage Redriven DeadLetterQueue Reasons Reason"),
            ("trimq.admin.topics", "Topic TopicInfo TopicDetails"),
            ("trimq.admin.consumers", "Lag QueueLag OffsetChange"),
            ("trimq.admin.messages", "MessagePage"),
            ("trimq.client.model", "Timed"),
            ("trimq.admin.jobs", "JobPage TaskSummary"),
            ("trimq.admin.history", "Schedule"),
            ("trimq.admin.accounts", "rights_of Account RotationUnconfirmed"),
            ("trimq.admin.session", "Outcome ChangeFailed"),
        ],
    ),
    "errors.md": Page(
        "Errors",
        "`trimq.errors`: the exceptions that calls raise",
        "trimq.errors",
        [
            ("trimq.errors", "TrimqError BadRequest BadName NotStored SendUnknown NoRoute NoReply RequestFailed Busy"),
            ("trimq.errors", "Denied Disconnected ConnectFailed BrokerError BadInput ProtocolError FrameTooLarge"),
            ("trimq.errors", "RecordError"),
        ],
    ),
    "testing.md": Page(
        "Fixtures and simulation",
        "the pytest fixtures, and `trimq.sim`",
        "Installing trimq adds the fixtures to pytest. [Testing your application](../testing.md) says which to use.",
        [
            ("trimq.testing.fixtures", "mq mq_app mq_cluster"),
            ("trimq.standalone", "BrokerThread()"),
            ("trimq.testing.service", "Service"),
            ("trimq.testing.cluster", "ClusterThread()"),
            ("trimq.sim", "simulate Simulation SimProcess SimNode SimSettings()"),
        ],
    ),
}

INTERNAL = {
    "Client": "instance",
    "Received": "of",
    "Relay": "run",
    "JobIdFilter": "filter",
    "JobStatus": "of",
    "JobFailure": "of",
    "OffsetChange": "ending_at",
    "RetryPolicy": "has_default_limit delays_s is_last delay_after limited_to for_consumer for_push_consumer",
    "Simulation": "start dying clients worker replica net failures name_server_ips name_servers",
    "SimNode": "sim lives boots clock broker stopping disks replicas configs config",
}
"""Members without an underscore that only trimq uses."""
EXAMPLE = re.compile(r"(?<=\n\n)(?:    .*\n*)+")
DIAGRAM = "──"
SECTION = re.compile(r"^(Args|Returns|Raises):\n((?:    .*\n?)+)", re.MULTILINE)


@dataclass(frozen=True)
class Entry:
    """A heading of a page, with what follows it."""

    title: str
    signature: str
    doc: str
    definition: Definition | None = None
    is_member: bool = False
    attributes: list[str] = field(default_factory=list)


def examples_in(doc: str) -> list[str]:
    """Return the indented blocks that follow a blank line, except for diagrams."""
    return [textwrap.dedent(block).strip() for block in EXAMPLE.findall(doc) if DIAGRAM not in block]


def _members(cls: Definition) -> list[Definition]:
    """Return the public members. Those of an exception's bases are not repeated."""
    found: dict[str, Definition] = {}
    lineage = source.lineage(cls)
    for base in [cls] if "Exception" in map(ast.unparse, lineage[-1].node.bases) else lineage:
        found |= {name: each for name, each in source.own_members(base).items() if name not in found}
    hidden = INTERNAL.get(cls.name, "").split() + ["allocate", "name"] * ("allocate" in found)
    return [each for name, each in found.items() if not name.startswith("_") and name not in hidden]


def _declaration(variable: Definition, name: str) -> str:
    kind = getattr(variable.node, "annotation", None) or getattr(variable.node, "returns", None)
    return source.declaration(name, kind, getattr(variable.node, "value", None), variable.module)


def _entry(found: Definition, title: str, name: str, *, is_member: bool = False) -> Entry:
    """Return the entry of a function, a property or a variable."""
    doc = found.doc
    if "fixture" in found.decorators:
        signature = ""
    elif found.is_function:
        signature = "\n".join(source.signatures(found, name))
        if options := source.options_of(found):
            doc += "\n\n" + options.doc.partition("\n\n")[2]
    elif ": TypeAlias = " in (signature := _declaration(found, name)):
        signature = signature.replace(": TypeAlias", "").replace('"', "")
    else:
        signature = signature.partition(" = ")[0]
    return Entry(title, signature, doc, found, is_member)


def _class_entries(cls: Definition, module: str, name: str, *, is_constructed: bool) -> Iterator[Entry]:
    if is_constructed:
        hidden = INTERNAL.get(name, "").split()
        arguments = [each for each in source.constructor(cls) if each.partition(":")[0] not in hidden]
        signature = source.call(f"{module}.{name}", arguments)
    else:
        listed = {each.removesuffix("()") for page in PAGES.values() for _, n in page.names for each in n.split()}
        bases = [ast.unparse(each) for each in cls.node.bases]
        bases = [each for each in bases if each in listed or not source.find(cls.module, each.partition("[")[0])]
        signature = f"class {module}.{name}" + f"({', '.join(bases)})" * bool(bases)
    members = _members(cls)
    headed = [each for each in members if each.is_function or examples_in(each.doc)]
    attributes = [f"`{_declaration(each, each.name)}`: {each.doc}" for each in members if each not in headed]
    yield Entry(name, signature, cls.doc, cls, attributes=[each.removesuffix(": ") for each in attributes])
    for each in headed:
        yield _entry(each, f"{name}.{each.name}", each.name, is_member=True)


@cache
def entries(file: str) -> list[Entry]:
    """Return the entries of a page. The first is its introduction."""
    page = PAGES[file]
    is_module = " " not in page.introduction
    text = ast.get_docstring(source.tree_of(page.introduction)) if is_module else page.introduction
    found = [Entry(page.title, "", text)]
    for module, word in ((module, word) for module, names in page.names for word in names.split()):
        name, _, member = word.removesuffix("()").partition(".")
        definition = source.find(module, name)
        if word == ".":
            found.append(Entry(module, "", ast.get_docstring(source.tree_of(module))))
        elif member:
            found.append(_entry(source.own_members(definition)[member], f"blocking.{word}", member, is_member=True))
        elif module == "trimq.blocking":
            found.append(_entry(definition, f"blocking.{name}", f"{module}.{name}", is_member=True))
        elif isinstance(definition.node, ast.ClassDef):
            found += _class_entries(definition, module, name, is_constructed=word.endswith("()"))
        else:
            found.append(_entry(definition, name, f"{module}.{name}"))
    return found


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w ]", "", heading.lower()).replace(" ", "-")


@cache
def _headings(file: str) -> dict[str, str]:
    """Return the heading for each title. `JobStatus` would have the same anchor as `Job.status`."""
    taken = {_anchor(entry.title) for entry in entries(file) if entry.is_member}
    return {e.title: e.title + " (class)" * (not e.is_member and _anchor(e.title) in taken) for e in entries(file)[1:]}


def _linked(text: str, file: str, here: Entry) -> str:
    """Return prose in one line, with links from the names of classes and their methods to their entries."""

    def link(span: re.Match[str]) -> str:
        home = next((each for each in (file, *PAGES) if span[1] in _headings(each)), None)
        if home is None or span[1] == here.title or not span[1][0].isupper():
            return span[0]
        return f"[{span[0]}]({home * (home != file)}#{_anchor(_headings(home)[span[1]])})"

    return re.sub(r"`([^`]+)`", link, " ".join(text.split()))


def _section(found: re.Match[str]) -> str:
    """Turn a docstring's `Args:`, `Returns:` or `Raises:` into Markdown."""
    text = textwrap.dedent(found[2])
    if found[1] == "Returns":
        return f"**Returns:** {text}"
    items = re.sub(r"(?m)^(\w[\w, ]*):", lambda names: "- `" + names[1].replace(", ", "`, `") + "`:", text)
    return f"**{found[1].replace('Args', 'Arguments')}:**\n\n{items}"


def _paragraphs(entry: Entry, file: str) -> Iterator[str]:
    if entry.signature:
        yield f"```py\n{entry.signature}\n```"
    doc = SECTION.sub(_section, entry.doc).replace("\n\nFor example:\n", "\n")
    for prose, block in zip(EXAMPLE.split(doc), [*EXAMPLE.findall(doc), ""], strict=True):
        for paragraph in filter(str.strip, prose.split("\n\n")):
            yield "\n".join(_linked(item, file, entry) for item in re.split(r"\n(?=- )", paragraph.strip()))
        if block:
            yield f"```{'text' if DIAGRAM in block else 'py'}\n{textwrap.dedent(block).strip()}\n```"
    if entry.attributes:
        yield "**Attributes:**"
        yield "\n".join(f"- {_linked(each, file, entry)}" for each in entry.attributes)


def documents() -> dict[str, str]:
    """Return the text of each file."""
    found = {"README.md": INDEX + "".join(f"| [{p.title}]({file}) | {p.contents} |\n" for file, p in PAGES.items())}
    for file in PAGES:
        introduction, *rest = entries(file)
        parts = [f"# {introduction.title}", MARK, *_paragraphs(introduction, file)]
        for entry in rest:
            parts += [f"{'###' if entry.is_member else '##'} {_headings(file)[entry.title]}", *_paragraphs(entry, file)]
        found[file] = "\n\n".join(parts) + "\n"
    return found


if __name__ == "__main__":
    FOLDER.mkdir(exist_ok=True)
    for name, text in documents().items():
        (FOLDER / name).write_text(text, encoding="utf-8")
