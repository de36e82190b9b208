"""Generates `trimq.blocking` from the asynchronous API: `python -m tests.client.generate_blocking`.

Starting from a few classes, each public member gets a blocking counterpart with the same signature and docstring. A
class that is returned and has async methods gets a wrapper in turn. Annotations and defaults are copied from the source
text, and the names in them are imported from where that module has them.

The text before `# isort: split`, the functions, and each class up to `# Generated` are written by hand and kept.
"""

from __future__ import annotations

import ast
import builtins
import copy
import dataclasses
import inspect
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from functools import cache, cached_property
from inspect import isasyncgenfunction, iscoroutinefunction
from pathlib import Path

import trimq
from trimq.outbox import Relay

PACKAGE = Path(trimq.__file__).parent / "blocking"
SPLIT, MARK = "# isort: split\n", "    # Generated\n"
SKIPPED = {"instance", "session", "Relay.run", "PopConsumer.keep_invisible"}
"""Internals, and the bodies of background tasks."""
DIRECT = {"json", "position"}
"""Plain methods that any thread may call, also after the client has closed."""
ITERATORS = {"AsyncIterator", "AsyncGenerator", "AsyncIterable"}
Function = ast.FunctionDef | ast.AsyncFunctionDef


@cache
def tree_of(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[module]))


def node_of(cls: type) -> ast.ClassDef:
    return next(n for n in tree_of(cls.__module__).body if isinstance(n, ast.ClassDef) and n.name == cls.__name__)


def bases_of(cls: type) -> list[type]:
    """The class and its bases, without those of the standard library."""
    return [base for base in cls.__mro__ if base.__module__.partition(".")[0] not in sys.stdlib_module_names]


@cache
def origins(module: str) -> dict[str, tuple[str, str]]:
    """Imported name → (module, name there), where the name is empty for `import module`."""
    found = {}
    for node in ast.walk(tree_of(module)):
        if isinstance(node, ast.ImportFrom):
            found |= {each.asname or each.name: (node.module, each.name) for each in node.names}
        elif isinstance(node, ast.Import):
            found |= {each.name.partition(".")[0]: (each.name, "") for each in node.names}
    return found


def origin_of(name: str, module: str) -> tuple[str, str]:
    return origins(module).get(name, (module, name))


def value_of(node: ast.expr | None, module: str) -> object:
    if not isinstance(node, ast.Name) or hasattr(builtins, node.id):
        return None
    home, name = origin_of(node.id, module)
    return getattr(__import__(home, fromlist=[name]), name) if name else None


def waits(value: object) -> bool:
    """Whether it is a class of the library that cannot be used without an event loop."""
    if not inspect.isclass(value) or (hasattr(value, "__anext__") and not hasattr(value, "stop")):
        return False
    members = [each for base in bases_of(value) for each in vars(base).items()]
    return any(is_public(name) and (iscoroutinefunction(each) or isasyncgenfunction(each)) for name, each in members)


def is_public(name: str) -> bool:
    return not name.startswith("_") or name == "__call__"


def decorators(node: Function) -> list[str]:
    return [ast.unparse(each).rpartition(".")[2].partition("(")[0] for each in node.decorator_list]


def docstring(text: str | None) -> str:
    if not text:
        return ""
    text = text.replace("\\", "\\\\").replace("async with ", "with ").replace("async for ", "for ")
    text = text.replace("`async with`", "`with`").replace("async def ", "def ")
    text = re.sub(r"\(await ([\w.]+\([^()]*\))\)\.", r"\1.", text).replace("await ", "")
    return '"""' + text + ('\n"""\n' if "\n" in text or len(text) > 106 else '"""\n')


class Generator:
    """One file. `roots` are wrapped, and so is whatever they return."""

    def __init__(self, text: str, roots: list[type]) -> None:
        self.head, _, rest = text.partition(SPLIT)
        self.queue = list(roots)
        self.imports: dict[str, tuple[str, str]] = {}
        self.given = {
            each.asname or each.name: (getattr(node, "module", each.name), each.name)
            for node in ast.walk(ast.parse(self.head))
            if isinstance(node, ast.Import | ast.ImportFrom)
            for each in node.names
        }
        self.functions, self.by_hand = [], {}
        lines, tree = rest.splitlines(keepends=True), ast.parse(rest)
        for node, following in zip(tree.body, [*tree.body[1:], None], strict=False):
            source = "".join(lines[node.lineno - 1 : following.lineno - 1 if following else None])
            if isinstance(node, ast.FunctionDef):
                self.functions.append(source)
            elif isinstance(node, ast.ClassDef) and MARK in source:
                self.by_hand[node.name] = source.partition(MARK)[0]

    def text(self) -> str:
        classes = [self.wrapper(cls) for cls in self.queue]  # which grows meanwhile
        eager, lazy = "", ""
        for local, (home, name) in self.imports.items():
            line = f"from {home} import {name}{f' as {local}' * (local != name)}\n" if name else f"import {home}\n"
            if "TYPE_CHECKING" in self.given and home.startswith("trimq.admin."):  # a send must not load it
                lazy += indent(line)
            else:
                eager += line
        imports = eager + (f"\nif TYPE_CHECKING:\n{lazy}" if lazy else "")
        return "\n\n".join([self.head + SPLIT + imports, *self.functions, *classes])

    # Names

    def imported(self, home: str, name: str, local: str = "") -> str:
        """Import a name, under an alias if another module's has taken it."""
        local = local or name or home.partition(".")[0]
        if self.given.get(local) == (home, name or home):
            return local
        if local in self.given or self.imports.setdefault(local, (home, name)) != (home, name):
            return self.imported(home, name, home.rpartition(".")[2].title().replace("_", "") + local)
        return local

    def inner_name(self, cls: type) -> str:
        return self.imported(cls.__module__, cls.__name__, f"Async{cls.__name__}")

    def is_wrapped(self, value: object, owner: type) -> bool:
        """Only consumers that acknowledge wrap their messages; those of `pull` and `admin` are plain values."""
        return waits(value) and (value is not trimq.Received or owner in (trimq.PopConsumer, trimq.PushConsumer))

    def wrapper_name(self, cls: type) -> str:
        if cls not in self.queue:
            self.queue.append(cls)
        return cls.__name__

    def spell(self, node: ast.expr, module: str, owner: type | None = None) -> str:
        """An annotation or default as this file has to write it; with `owner`, that of a result."""
        node = copy.deepcopy(node)
        for each in ast.walk(node):
            if isinstance(each, ast.Name) and not hasattr(builtins, each.id):
                value = value_of(each, module)
                if owner is not None and self.is_wrapped(value, owner):
                    each.id = self.wrapper_name(value)
                elif waits(value):
                    each.id = self.inner_name(value)
                elif inspect.isclass(value) and value.__module__.startswith("trimq.") and value.__name__ == each.id:
                    each.id = self.imported(value.__module__, each.id)
                else:
                    each.id = self.imported(*origin_of(each.id, module))
        return ast.unparse(node)

    # Classes

    def wrapper(self, cls: type) -> str:
        inner = self.inner_name(cls)
        start = self.by_hand.get(cls.__name__)
        if start is None:
            head = (
                f'class {cls.__name__}:\n    """The blocking form of `{cls.__module__}.{cls.__name__}`."""\n\n'
                f"    def __init__(self, inner: {inner}, portal: Portal) -> None:\n"
                "        self._inner = inner\n        self._portal = portal\n\n"
            )
        else:
            head = start + MARK + "\n"
        taken = {node.name for node in ast.parse(head).body[0].body if isinstance(node, Function)}
        members = []
        for base in bases_of(cls):
            if head.startswith(f"class {cls.__name__}({base.__name__}):"):
                break  # it inherits the rest
            found = list(self.members(base, cls, taken))
            members += [text for _, text in found]
            taken |= {name for name, _ in found}
        if hasattr(cls, "__aenter__") and "__enter__" not in taken:
            members.append(self.block_methods(cls))
        return head + textwrap.indent("\n".join(members), "    ")

    def members(self, base: type, owner: type, taken: set[str]) -> Iterator[tuple[str, str]]:
        def wanted(name: str) -> bool:
            return is_public(name) and name not in taken and not SKIPPED & {name, f"{owner.__name__}.{name}"}

        module = base.__module__
        for name, annotation, doc in attributes(base):
            if wanted(name):
                assert annotation is not None, f"annotate {base.__name__}.{name}"
                yield name, self.attribute(name, annotation, doc, module, owner)
        for node in node_of(base).body:
            if not isinstance(node, Function) or not wanted(node.name):
                continue
            if {"staticmethod", "classmethod", "setter"} & set(decorators(node)):
                continue
            if isinstance(vars(base)[node.name], property | cached_property):
                yield node.name, self.attribute(node.name, node.returns, ast.get_docstring(node), module, owner)
            else:
                yield node.name, self.method(node, module, owner)

    def attribute(self, name: str, annotation: ast.expr, doc: str | None, module: str, owner: type) -> str:
        body = docstring(doc) + "return " + self.converted(f"self._inner.{name}", annotation, module, owner)
        return f"@property\ndef {name}(self) -> {self.spell(annotation, module, owner)}:\n{indent(body)}\n"

    def converted(self, value: str, annotation: ast.expr, module: str, owner: type) -> str:
        """The expression that wraps `value`, if its type needs it."""
        names = [value_of(each, module) for each in ast.walk(annotation)]
        wrapped = [self.wrapper_name(each) for each in names if self.is_wrapped(each, owner)]
        if not wrapped:
            return value
        if isinstance(annotation, ast.Name):
            return f"{wrapped[0]}({value}, self._portal)"
        if ast.unparse(annotation) in (f"list[{wrapped[0]}]", f"Sequence[{wrapped[0]}]"):
            return f"[{wrapped[0]}(each, self._portal) for each in {value}]"
        assert ast.unparse(annotation) == f"{wrapped[0]} | None", f"cannot wrap {ast.unparse(annotation)}"
        return f"None if (found := {value}) is None else {wrapped[0]}(found, self._portal)"

    def block_methods(self, cls: type) -> str:
        result = inspect.signature(cls.__aexit__).return_annotation
        trace, this = self.imported("types", "TracebackType"), self.imported("typing", "Self")
        return (
            f"def __enter__(self) -> {this}:\n    self._portal.call(self._inner.__aenter__)\n    return self\n\n"
            f"def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: {trace} | None)"
            f" -> {result}:\n    return self._portal.call(partial(self._inner.__aexit__, kind, error, trace))\n"
        )

    # Methods

    def parameters(self, node: Function, module: str) -> ast.arguments:
        """With names as this file spells them, and the fields of `@takes(Options)` written out."""

        def spelt(expression: ast.expr | None, home: str) -> ast.expr | None:
            return expression and ast.Name(self.spell(expression, home))

        if "takes" not in decorators(node):
            found = copy.deepcopy(node.args)
            for each in [each for each in ast.walk(found) if isinstance(each, ast.arg)]:
                each.annotation = spelt(each.annotation, module)
            found.defaults = [spelt(each, module) for each in found.defaults]
            found.kw_defaults = [spelt(each, module) for each in found.kw_defaults]
            return found
        options = value_of(node.args.args[1].annotation, module)
        fields = {
            each.target.id: each
            for base in reversed(bases_of(options))
            for each in node_of(base).body
            if isinstance(each, ast.AnnAssign)
        }
        found = ast.arguments([], [ast.arg("self")], None, [], [], None, [])
        for name, parameter in inspect.signature(options).parameters.items():
            argument = ast.arg(name, spelt(fields[name].annotation, options.__module__))
            default = spelt(fields[name].value, options.__module__)
            if parameter.kind is parameter.KEYWORD_ONLY:
                found.kwonlyargs.append(argument)
                found.kw_defaults.append(default)
            else:
                found.args.append(argument)
                found.defaults += [default] if default else []
        return found

    def method(self, node: Function, module: str, owner: type) -> str:
        arguments, doc = self.parameters(node, module), ast.get_docstring(node)
        if "takes" in decorators(node):
            doc += f"\n\nOptions as `trimq.{owner.__name__}.{node.name}`."
        passed = [each.arg for each in (arguments.posonlyargs + arguments.args)[1:]]
        passed += [f"*{arguments.vararg.arg}"] if arguments.vararg else []
        passed += [f"{each.arg}={each.arg}" for each in arguments.kwonlyargs]
        passed += [f"**{arguments.kwarg.arg}"] if arguments.kwarg else []
        target = f"self._inner.{node.name}"
        call = f"{target}({', '.join(passed)})"
        work = f"partial({', '.join([target, *passed])})" if passed else target
        has_timeout = any(each.arg == "timeout" for each in arguments.args + arguments.kwonlyargs)
        timeout = "None" if has_timeout else "timeout"

        returns, blocks = node.returns, True
        outer, item = generic_of(returns, module)
        if outer == "AbstractAsyncContextManager" or "asynccontextmanager" in decorators(node):
            value = value_of(item, module)
            wrap = self.wrapper_name(value) if self.is_wrapped(value, owner) else None
            result = f"{self.imported('contextlib', 'AbstractContextManager')}[{self.spell(item, module, owner)}]"
            body = f'return self._portal.open({call}, {wrap}, {timeout}, "{node.name}")'
        elif outer in ITERATORS:
            result = f"{self.imported('collections.abc', 'Iterator')}[{self.spell(item, module)}]"
            body = f"return self._portal.iterate({work}, {timeout})"
        else:
            blocks = isinstance(node, ast.AsyncFunctionDef)
            result = self.spell(returns, module, owner)
            if blocks:
                value = f"self._portal.call({work}, {timeout})"
            else:
                value = call if node.name in DIRECT else f"self._portal.act({work})"
            body = value if result == "None" else "return " + self.converted(value, returns, module, owner)
        if blocks and not has_timeout:
            arguments.kwonlyargs.append(ast.arg("timeout", ast.Name("float | None")))
            arguments.kw_defaults.append(ast.Constant(None))

        kept = [name for name in decorators(node) if name in ("overload", "explains_missing_body")]
        lines = "".join(f"@{self.imported(*origin_of(name, module))}\n" for name in kept)
        body = "..." if "overload" in kept else docstring(doc) + body
        return f"{lines}def {node.name}({ast.unparse(arguments)}) -> {result}:\n{indent(body)}\n"


def indent(text: str) -> str:
    return textwrap.indent(text, "    ")


def generic_of(annotation: ast.expr, module: str) -> tuple[str, ast.expr | None]:
    """("AsyncIterator", X) for `AsyncIterator[X]`, and for a class derived from it."""
    value = value_of(annotation, module)
    if inspect.isclass(value) and hasattr(value, "__anext__") and bases_of(value) and not waits(value):
        annotation = node_of(value).bases[0]
    if not isinstance(annotation, ast.Subscript):
        return "", None
    outer, item = ast.unparse(annotation.value), annotation.slice
    return outer, item.elts[0] if outer == "AsyncGenerator" and isinstance(item, ast.Tuple) else item


def attributes(cls: type) -> Iterator[tuple[str, ast.expr | None, str | None]]:
    """Name, type and docstring of the fields, and of what `__init__` assigns to `self`."""
    node = node_of(cls)
    init = next((each for each in node.body if isinstance(each, Function) and each.name == "__init__"), None)
    given = {each.arg: each.annotation for each in init.args.args + init.args.kwonlyargs} if init else {}
    for statements in (node.body, init.body if init else []):
        for each, following in zip(statements, [*statements[1:], None], strict=False):
            is_text = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
            doc = inspect.cleandoc(following.value.value) if is_text else None
            if isinstance(each, ast.AnnAssign) and (statements is node.body or isinstance(each.target, ast.Attribute)):
                yield ast.unparse(each.target).removeprefix("self."), each.annotation, doc
            elif isinstance(each, ast.Assign) and isinstance(each.targets[0], ast.Attribute):
                yield each.targets[0].attr, type_of(each.value, given, cls.__module__), doc


def type_of(value: ast.expr, given: dict[str, ast.expr], module: str) -> ast.expr | None:
    """Of a constant, a new object, an argument, or an argument's field."""
    match value:
        case ast.Constant(constant) if constant is not None:
            return ast.Name(type(constant).__name__)
        case ast.Call(function) if inspect.isclass(value_of(function, module)):
            return function
        case ast.Name(name):
            return given.get(name)
        case ast.Attribute(ast.Name(name), field) if dataclasses.is_dataclass(
            kind := value_of(given.get(name), module)
        ):
            return ast.parse(kind.__dataclass_fields__[field].type, mode="eval").body
    return None


def tidy(text: str, path: Path) -> str:
    for command in (["check", "--select=I,F401", "--fix-only", "--quiet"], ["format"]):
        run = [Path(sys.executable).with_name("ruff"), *command, "--stdin-filename", path]
        text = subprocess.run(run, input=text, stdout=subprocess.PIPE, encoding="utf-8", check=True).stdout
    return text


def generate() -> dict[Path, str]:
    files = {
        PACKAGE / "client.py": [trimq.Client, trimq.Producer, trimq.Received, Relay],
        PACKAGE / "admin.py": [trimq.Admin],
    }
    return {path: tidy(Generator(path.read_text("utf-8"), roots).text(), path) for path, roots in files.items()}


if __name__ == "__main__":
    for path, text in generate().items():
        path.write_text(text, "utf-8")
