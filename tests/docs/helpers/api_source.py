"""Reads definitions, signatures and docstrings from trimq's source, with the same result on every Python version."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import zip_longest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
WIDTH = 100
Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Definition:
    """A class, function or variable, in a module or a class."""

    name: str
    module: str
    node: ast.stmt
    doc: str
    overloads: tuple[Function, ...] = ()

    @property
    def decorators(self) -> set[str]:
        return decorators_of(self.node)

    @property
    def is_function(self) -> bool:
        return isinstance(self.node, Function) and not self.decorators & {"property", "cached_property"}


def decorators_of(node: ast.stmt) -> set[str]:
    return {ast.unparse(each).partition("(")[0].rpartition(".")[2] for each in getattr(node, "decorator_list", ())}


@cache
def tree_of(module: str) -> ast.Module:
    path = ROOT / module.replace(".", "/")
    return ast.parse((path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text(encoding="utf-8"))


def definitions(body: list[ast.stmt], module: str, prefix: str = "") -> dict[str, Definition]:
    """Return what these statements define. Only variables that start with `prefix` count."""
    found: dict[str, Definition] = {}
    for node, following in zip_longest(body, body[1:]):
        if isinstance(node, Function | ast.ClassDef) and not prefix and "setter" not in decorators_of(node):
            earlier = found[node.name].overloads if node.name in found else ()
            overloads = (*earlier, node) if "overload" in decorators_of(node) else earlier
            found[node.name] = Definition(node.name, module, node, ast.get_docstring(node) or "", overloads)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            target = ast.unparse(node.target if isinstance(node, ast.AnnAssign) else node.targets[0])
            has_doc = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
            if target.startswith(prefix) and (name := target.removeprefix(prefix)).isidentifier():
                found[name] = Definition(name, module, node, inspect.cleandoc(following.value.value) if has_doc else "")
    return found


@cache
def names_in(module: str) -> dict[str, Definition | tuple[str, str]]:
    """Return a module's definitions, and the module and name of what it imports from trimq."""
    imports = [node for node in ast.walk(tree_of(module)) if isinstance(node, ast.ImportFrom)]
    ours = [node for node in imports if node.module.partition(".")[0] == "trimq"]
    imported = {each.asname or each.name: (node.module, each.name) for node in ours for each in node.names}
    return imported | definitions(tree_of(module).body, module)


def find(module: str, name: str) -> Definition | None:
    """Return what a name means in a module, following imports and aliases. None if that is not part of trimq."""
    found = names_in(module).get(name)
    if isinstance(found, tuple):
        return find(*found)
    if found and isinstance(found.node, ast.Assign) and isinstance(found.node.value, ast.Name):
        return find(module, found.node.value.id)
    return found


def lineage(cls: Definition) -> list[Definition]:
    """Return a class, and then its bases in trimq."""
    bases = [find(cls.module, ast.unparse(base).partition("[")[0]) for base in cls.node.bases]
    return [cls, *(each for base in bases if base for each in lineage(base))]


def own_members(cls: Definition) -> dict[str, Definition]:
    """Return what a class defines, and the attributes that its constructor sets."""
    members = definitions(cls.node.body, cls.module)
    assigned = definitions(members["__init__"].node.body, cls.module, "self.") if "__init__" in members else {}
    given = {each.arg: each.annotation for each in ast.walk(cls.node) if isinstance(each, ast.arg)}
    for name, each in assigned.items():
        kind = getattr(each.node, "annotation", None) or given.get(ast.unparse(each.node.value))
        if isinstance(each.node.value, ast.Constant) and not kind:
            kind = ast.Name(type(each.node.value.value).__name__)
        members[name] = replace(each, node=ast.AnnAssign(ast.Name(name), kind, None, simple=1))
    return members


def text_of(node: ast.expr, module: str) -> str:
    """Return an annotation or a default, with the value in place of a constant's name."""
    found = find(module, node.id) if isinstance(node, ast.Name) and len(node.id) > 1 and node.id.isupper() else None
    if found and isinstance(value := found.node.value, ast.Call | ast.Constant):
        is_marked_number = isinstance(value, ast.Call) and "Default" in ast.unparse(value.func)
        return text_of(value.args[0] if is_marked_number else value, found.module)
    if isinstance(node, ast.Call) and ast.unparse(node.func) == "field":
        given = {each.arg: text_of(each.value, module) for each in node.keywords}
        factory = given.get("default_factory")
        return "{}" if factory == "dict" else f"{factory}()" if factory else given.get("default", "")
    return re.sub(r"""("[^"]*")|'([^'"]*)'""", lambda text: text[1] or f'"{text[2]}"', ast.unparse(node))


def declaration(name: str, kind: ast.expr | None, default: ast.expr | None, module: str) -> str:
    value = text_of(default, module) if default else ""
    return name + (f": {text_of(kind, module)}" if kind else "") + (f" = {value}" if value else "")


def parameters(function: Function, module: str) -> list[str]:
    given = function.args
    plain = given.posonlyargs + given.args
    defaults = [None] * (len(plain) - len(given.defaults)) + given.defaults + given.kw_defaults
    pairs = zip(plain + given.kwonlyargs, defaults, strict=True)
    found = [declaration(each.arg, each.annotation, default, module) for each, default in pairs]
    if given.vararg:
        found.insert(len(plain), declaration(f"*{given.vararg.arg}", given.vararg.annotation, None, module))
    elif given.kwonlyargs:
        found.insert(len(plain), "*")
    if [each for each in given.posonlyargs if each.arg != "self"]:
        found.insert(len(given.posonlyargs), "/")
    if given.kwarg:
        found.append(declaration(f"**{given.kwarg.arg}", given.kwarg.annotation, None, module))
    return [each for each in found if each != "self"]


def constructor(cls: Definition) -> list[str]:
    """Return the parameters of a class's own constructor, or of the one that `dataclass` gives it."""
    if init := own_members(cls).get("__init__"):
        return parameters(init.node, cls.module)
    found = {"*": "*"} if any("kw_only=True" in ast.unparse(each) for each in cls.node.decorator_list) else {}
    for base in reversed(lineage(cls)):
        for name, each in own_members(base).items():
            if isinstance(each.node, ast.AnnAssign) and "init=False" not in ast.unparse(each.node):
                name = "*" if name == "_" else name  # KW_ONLY
                text = declaration(name, each.node.annotation, each.node.value, base.module)
                found[name] = "*" if name == "*" else text
    return list(found.values())


def options_of(method: Definition) -> Definition | None:
    """Return the class whose fields a method has as its parameters, through `@takes`."""
    if "takes" not in method.decorators:
        return None
    return find(method.module, ast.unparse(method.node.args.args[1].annotation))


def call(start: str, arguments: list[str], end: str = "") -> str:
    line = f"{start}({', '.join(arguments)}){end}"
    return line if len(line) <= WIDTH else "".join([f"{start}(\n", *(f"    {a},\n" for a in arguments), f"){end}"])


def signatures(function: Definition, name: str) -> Iterator[str]:
    """Yield the signature of a function, or those of its overloads, as its callers see it."""
    options = options_of(function)
    for node in function.overloads or [function.node]:
        result, is_async = text_of(node.returns, function.module), isinstance(node, ast.AsyncFunctionDef)
        if "asynccontextmanager" in function.decorators:
            result, is_async = result.replace("AsyncIterator", "AbstractAsyncContextManager", 1), False
        elif "contextmanager" in function.decorators:
            result = result.replace("Iterator", "AbstractContextManager", 1)
        elif result.startswith(("AsyncIterator", "AsyncGenerator")):  # it is iterated over, not awaited
            is_async = False
        arguments = constructor(options) if options else parameters(node, function.module)
        yield call(f"{'async ' * is_async}def {name}", arguments, f" -> {result}")
