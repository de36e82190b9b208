"""Loading of trimq's `broker`, `namesrv` and `raft` packages, even if those names are taken.

An application may have a `broker.py`, and other distributions are called `broker` and `raft`. If any of the names is
taken, trimq's packages are loaded as `trimq_broker`, `trimq_namesrv` and `trimq_raft`, and their imports are
translated. Otherwise they are loaded under their own names, so that a program that imports them gets the same modules.

The translation replaces `__import__` in each module's `__builtins__`, which is where Python looks it up.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

__all__ = ["BUILTINS", "broker", "main", "namesrv"]

NAMES = ("broker", "namesrv", "raft")
PRIVATE = "trimq_"
IMPORTERS = ("trimq.sim.", "trimq.testing.")
"""The prefixes of the library modules that import servers."""

_HERE = Path(__file__).resolve().parent
SERVERS_DIR = _HERE / "_servers" if (_HERE / "_servers").is_dir() else _HERE.parent
"""The directory of the server packages: `trimq/_servers` in an installation, or the root of a checkout."""


@cache
def _taken() -> bool:
    """Return whether any of the names refers to another module. Evaluated when a server is first needed."""
    for name in NAMES:
        loaded = sys.modules.get(name)
        spec = loaded.__spec__ if loaded is not None else find_spec(name)
        if spec is None or spec.origin is None or Path(spec.origin).resolve() != SERVERS_DIR / name / "__init__.py":
            return True
    return False


def _translated(name: str) -> str:
    return PRIVATE + name if name.partition(".")[0] in NAMES and _taken() else name


def _import(
    name: str,
    globals: Mapping[str, object] | None = None,
    locals: Mapping[str, object] | None = None,
    fromlist: Sequence[str] | None = (),
    level: int = 0,
) -> ModuleType:
    return builtins.__import__(name if level else _translated(name), globals, locals, fromlist or (), level)


BUILTINS: dict[str, Any] = {**vars(builtins), "__import__": _import}
"""Builtins with the translating import. A module whose functions import servers sets `__builtins__ = BUILTINS`."""


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__builtins__"] = BUILTINS
        super().exec_module(module)


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        top, _, rest = fullname.partition(".")
        if top.removeprefix(PRIVATE) in NAMES and top.startswith(PRIVATE):
            if not rest:
                folder = SERVERS_DIR / top.removeprefix(PRIVATE)
                return spec_from_file_location(
                    fullname, folder / "__init__.py", submodule_search_locations=[str(folder)]
                )
        elif not fullname.startswith(IMPORTERS):
            return None
        spec = PathFinder.find_spec(fullname, path)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(fullname, spec.loader.path)
        return spec


sys.meta_path.insert(0, _Finder())


def broker() -> None:
    """Run the console script `trimq-broker`."""
    import_module(_translated("broker.__main__")).main()


def namesrv() -> None:
    """Run the console script `trimq-namesrv`."""
    import_module(_translated("namesrv.__main__")).main()


def main() -> None:
    """Run `python -m trimq.servers broker|namesrv ...`."""
    which = {"broker": broker, "namesrv": namesrv}.get("".join(sys.argv[1:2]))
    if which is None:
        sys.exit("trimq.servers: the first argument must be broker or namesrv")
    del sys.argv[1]
    which()


if __name__ == "__main__":
    main()
