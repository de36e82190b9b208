"""The file of saved contexts. It holds secrets, so only its owner can read it."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path

import click

from trimq.errors import BadInput

__all__ = ["Context", "Contexts", "path"]


@dataclass(frozen=True, slots=True)
class Context:
    """The connection settings for one cluster."""

    namesrv: str
    user: str = ""
    secret: str = field(default="", repr=False)
    ca: str = ""
    """The absolute path of the CA certificate, or empty to connect without TLS."""


def path() -> Path:
    return Path(os.environ.get("TRIMQ_CONTEXTS_FILE") or Path(click.get_app_dir("trimq"), "contexts.json"))


@dataclass(slots=True)
class Contexts:
    saved: dict[str, Context] = field(default_factory=dict)
    current: str = ""

    @classmethod
    def load(cls) -> Contexts:
        """Load the saved contexts. Raises `BadInput` if the file exists but is invalid or unreadable."""
        file = path()
        if not os.path.exists(file):
            return cls()
        from trimq.typed_text import decode

        try:
            stored = json.loads(decode(file.read_bytes()).strip() or "{}")
            saved = {name: Context(**fields) for name, fields in stored.get("contexts", {}).items()}
            current = stored.get("current", "")
        except (OSError, ValueError) as error:
            raise _unusable(getattr(error, "strerror", None) or str(error)) from None
        except (TypeError, AttributeError, RecursionError):
            raise _unusable(
                "each context must have namesrv, and may have only user, secret and ca in addition"
            ) from None
        values = [current, *(value for each in saved.values() for value in asdict(each).values())]
        if not all(isinstance(value, str) and "\0" not in value for value in values):
            raise _unusable("all values must be strings")
        if current and current not in saved:
            raise _unusable(f"the current context {current} is not defined")
        return cls(saved, current)

    def get(self, name: str) -> Context:
        """Return a context. Raises `BadInput` if it does not exist."""
        if name not in self.saved:
            advice = f"available: {', '.join(self.saved)}" if self.saved else "save one with trimq context create"
            raise BadInput(f"context {name} does not exist", advice=advice)
        return self.saved[name]

    def save(self) -> None:
        """Replace the file atomically. Raises `OSError`."""
        import tempfile

        file = path().resolve()  # preserve a symlink, such as into a dotfiles repository
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        stored = {"current": self.current, "contexts": {name: asdict(each) for name, each in self.saved.items()}}
        descriptor, temporary = tempfile.mkstemp(dir=file.parent, prefix=f".{file.name}.")  # mode 0600
        try:
            with os.fdopen(descriptor, "w", encoding="utf-8") as out:
                out.write(json.dumps(stored, indent=2) + "\n")
                out.flush()
                os.fsync(descriptor)
            Path(temporary).replace(file)
        finally:
            Path(temporary).unlink(missing_ok=True)


def _unusable(reason: str) -> BadInput:
    return BadInput(f"cannot use {path()}: {reason}", advice="repair or delete it")
