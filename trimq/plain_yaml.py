"""A YAML reader that yields only strings, lists and mappings, as needed for RocketMQ's `plain_acl.yml`.

All scalars are strings. If YAML 1.1, and therefore RocketMQ, would read a value differently from how it is written
(`01234567` is an octal number), the value is ambiguous and the file is rejected. A duplicate key in a mapping is
rejected too.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final, TypeAlias

import yaml

from trimq.typed_text import decode
from trimq.typed_values import UNDECODED

__all__ = ["YamlMapping", "YamlValue", "read_yaml"]

YamlValue: TypeAlias = "str | list[YamlValue] | YamlMapping"

_PLACEHOLDER: Final = "\uf8ff"
"""The placeholder for bytes of an unknown code page. It may appear in comments, but not in values."""


class YamlMapping(dict[str, YamlValue]):
    """A mapping that records the line on which it starts."""

    line = 0


class _Loader(yaml.SafeLoader):
    """A loader that records the lines of mappings and rejects duplicate keys."""

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:  # Any: as in the type stubs
        node = super().compose_mapping_node(anchor)
        seen = set()
        for key in (key for key, _ in node.value if isinstance(key, yaml.ScalarNode)):
            if key.value in seen:
                problem = f"{key.value[:40]} occurs twice: remove one, or start a new entry with a dash"
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=key.start_mark)
            seen.add(key.value)
        return node


def _number(loader: _Loader, node: yaml.ScalarNode) -> str:
    try:
        read = str(yaml.SafeLoader.yaml_constructors[node.tag](loader, node))
    except (ValueError, IndexError):
        read = None
    if read != node.value:
        problem = "YAML reads this value as a number and changes its digits: put it in quotes"
        raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark)
    return str(node.value)


def _mapping(loader: _Loader, node: yaml.MappingNode) -> Iterator[dict[Any, Any]]:
    found: Any = YamlMapping()
    found.line = node.start_mark.line + 1
    yield found
    found.update(loader.construct_mapping(node))


_Loader.add_constructor("tag:yaml.org,2002:map", _mapping)
for _tag in ("int", "float"):
    _Loader.add_constructor(f"tag:yaml.org,2002:{_tag}", _number)
for _tag in ("bool", "timestamp"):
    _Loader.add_constructor(f"tag:yaml.org,2002:{_tag}", lambda loader, node: node.value)


def read_yaml(data: str | bytes) -> YamlMapping:
    """Parse a YAML mapping from text or a file's bytes. Raises `ValueError` with the line number."""
    text = re.sub(UNDECODED, _PLACEHOLDER, decode(data) if isinstance(data, bytes) else data)
    try:
        value = _plain(_Loader(text).get_single_data(), {})
    except yaml.MarkedYAMLError as error:
        line = f"line {error.problem_mark.line + 1}: " if error.problem_mark is not None else ""
        # These two errors quote the value, which may be a secret.
        unquoted = (error.problem or "").startswith(("found undefined alias", "could not determine a constructor"))
        raise ValueError(
            f"{line}{'a value that starts with this character must be quoted' if unquoted else error.problem}"
        ) from None
    except yaml.reader.ReaderError as error:
        before = text[: error.position]
        raise ValueError(f"line {before.count(chr(10)) + 1}: unprintable character") from None
    except RecursionError:
        raise ValueError("the file is nested too deeply") from None
    if not isinstance(value, YamlMapping):
        if value:
            raise ValueError("the file must contain keys with values")
        return YamlMapping()
    return value


def _plain(value: Any, known: dict[int, YamlValue], line: int = 0) -> YamlValue:  # Any: any YAML value
    if id(value) in known:
        return known[id(value)]  # an alias of a value that is already converted
    if isinstance(value, dict):
        mapping = YamlMapping()
        mapping.line = line = getattr(value, "line", line)
        known[id(value)] = mapping
        mapping |= {str(_plain(key, {}, line)): _plain(each, known, line) for key, each in value.items()}
        return mapping
    if isinstance(value, list):
        items: list[YamlValue] = []
        known[id(value)] = items
        items += [_plain(each, known, line) for each in value]
        return items
    if value is None:
        return ""
    if isinstance(value, str) and _PLACEHOLDER in value:
        raise ValueError(f"line {line}: a value has characters in an unknown code page: save the file as UTF-8")
    return str(value)
