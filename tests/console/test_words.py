"""Every console text has a Chinese translation, every setting is explained, and every command line parses."""

from __future__ import annotations

import ast
import inspect
import json
import re
import textwrap
from itertools import product
from pathlib import Path

import click
import pytest

import trimq.console
from broker.consuming.members.groups import GroupMembers
from tests.console import settings
from trimq.admin import consumer_checks, doctor, findings, group_checks, machine_checks, task_checks
from trimq.cli import main

STATIC = Path(trimq.console.__file__).parent / "static"
TEXT = r"'((?:[^'\\]|\\.)*)'"
UNITS = {"ms", "s", "min", "h", "d"}


def texts() -> set[str]:
    found = set(UNITS)
    for path in STATIC.glob("*.js"):
        source = path.read_text(encoding="utf-8")
        found |= set(re.findall(rf"(?<![\w.])t\({TEXT}", source))
        for pair in re.findall(rf"(?<![\w.])t\([^()']*\? {TEXT} : {TEXT}", source):
            found |= set(pair)
        for thing in re.findall(rf"(?<![\w.])count\((?:[^()']|\([^()]*\))*, {TEXT}\)", source):
            found |= {f"{{n}} {thing}", f"{{n}} {thing}s"}
    return found


def names(text: str) -> set[str]:
    return set(re.findall(r"\{(\w+)\}", text))


def test_each_text_is_there_in_chinese() -> None:
    chinese = json.loads((STATIC / "zh.json").read_text(encoding="utf-8"))
    assert set(chinese) == texts()
    assert {english for english, other in chinese.items() if names(english) != names(other)} == set()


def sentences(node: ast.AST) -> list[str]:
    """Return the strings in a node of the doctor's code, with X for each placeholder."""
    match node:
        case ast.Expr(ast.Constant()):
            return []
        case ast.Constant(str(text)):
            return [text]
        case ast.FormattedValue(ast.Call(ast.Name("plural"), [_, ast.Constant(noun)])):
            return [f"X {noun}", f"X {noun}s"]
        case ast.FormattedValue(value):
            return sentences(value) if isinstance(value, ast.IfExp) else ["X"]
        case ast.JoinedStr(parts):
            return ["".join(each) for each in product(*map(sentences, parts))]
    return [text for child in ast.iter_child_nodes(node) for text in sentences(child)]


def test_each_sentence_of_the_doctor_is_there_in_chinese() -> None:
    chinese = json.loads((STATIC / "findings.zh.json").read_text(encoding="utf-8"))
    assert {english for english, other in chinese.items() if names(english) != names(other)} == set()
    known = "|".join(".*".join(map(re.escape, re.split(r"\{\w+\}", english))) for english in chinese)
    source = "".join(
        map(inspect.getsource, (consumer_checks, doctor, findings, group_checks, machine_checks, task_checks))
    )
    rules = [each for each in ast.parse(source).body if "Finding(" in ast.unparse(each)]
    rules.append(ast.parse(textwrap.dedent(inspect.getsource(GroupMembers.warnings))))  # the doctor quotes these
    declared = [text for rule in rules for text in sentences(rule) if len(text.split()) > 3]
    assert len(declared) > 40
    assert [text for text in declared if not re.fullmatch(f"{known}|trimq [^,:]*", text)] == [], (
        "add to findings.zh.json"
    )


def test_each_setting_is_explained_in_both_languages() -> None:
    shipped = json.loads(settings.FILE.read_text(encoding="utf-8"))
    assert shipped == settings.reference(), "run python -m tests.console.settings"
    assert [key for key, entry in shipped.items() if not entry["zh"]] == [], "add to settings.json"


COMMANDS = sorted(
    {line for path in STATIC.glob("*.js") for line in re.findall(rf"shell\({TEXT}", path.read_text("utf-8"))}
)


@pytest.mark.parametrize("template", COMMANDS)
def test_each_command_line_parses(template: str) -> None:
    assert len(COMMANDS) > 25
    words = [*re.sub(r"\{\w+\}", "x", template.replace("{to}", "2026-01-02T03:04:05Z")).split(), "-n", "127.0.0.1:1"]
    command: click.Command = main
    context = click.Context(main, **main.context_settings)  # a command keeps the help option of its first context
    while isinstance(command, click.Group):
        _, found, words = command.resolve_command(context, words)
        assert found is not None
        command = found
    command.make_context(command.name, words, parent=context).close()


def test_texts_of_users_never_become_markup() -> None:
    scripts = "\n".join(path.read_text(encoding="utf-8") for path in STATIC.glob("*.js"))
    for way in ("innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "new Function", "srcdoc"):
        assert way not in scripts


def test_the_page_requests_no_other_host() -> None:
    for path in STATIC.iterdir():
        addresses = set(re.findall(r"(?:https?:)?//[\w.-]+\.\w+", path.read_text(encoding="utf-8")))
        assert addresses <= {"http://www.w3.org"}, path.name
