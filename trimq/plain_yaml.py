"""A YAML file as texts, lists and mappings: what RocketMQ's `plain_acl.yml` is made of.

Values are text. Where YAML 1.1, and so RocketMQ, would read another text than the one that is written (`01234567` is an
octal number), either could be meant, and the file is refused. So is a key that occurs twice in one mapping.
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

_STAND_IN: Final = "\uf8ff"
"""For bytes of an unknown code page: YAML lets it stand in comments, no value may have it."""


class YamlMapping(dict[str, YamlValue]):
    """A mapping that knows in which line it begins."""

    line = 0


class _Loader(yaml.SafeLoader):
    """Keeps the lines of mappings, and refuses repeated keys."""

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:  # Any: as the stubs have it
        node = super().compose_mapping_node(anchor)
        seen = set()
        for key in (key for key, _ in node.value if isinstance(key, yaml.ScalarNode)):
            if key.value in seen:
                problem = f"{key.value[:40]} occurs twice: remove one, or begin a new entry with a dash"
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=key.start_mark)
            seen.add(key.value)
        return node


def _number(loader: _Loader, node: yaml.ScalarNode) -> str:
    try:
        read = str(yaml.SafeLoader.yaml_constructors[node.tag](loader, node))
    except (ValueError, IndexError):
        read = None
    if read != node.value:
        problem = "YAML reads this value as a number and changes its digits: it needs quotes"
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
    """The mapping in a text, or in a file's bytes. Raises `ValueError` with the line that is wrong."""
    text = re.sub(UNDECODED, _STAND_IN, decode(data) if isinstance(data, bytes) else data)
    try:
        value = _plain(_Loader(text).get_single_data(), {})
    except yaml.MarkedYAMLError as error:
        line = f"line {error.problem_mark.line + 1}: " if error.problem_mark is not None else ""
        # Those two name the value, which may be a secret.
        unquoted = (error.problem or "").startswith(("found undefined alias", "could not determine a constructor"))
        raise ValueError(
            f"{line}{'a value that begins like this needs quotes' if unquoted else error.problem}"
        ) from None
    except yaml.reader.ReaderError as error:
        before = text[: error.position]
        raise ValueError(f"line {before.count(chr(10)) + 1}: a character that no text has") from None
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    if not isinstance(value, YamlMapping):
        if value:
            raise ValueError("there are no keys with values in it")
        return YamlMapping()
    return value


def _plain(value: Any, known: dict[int, YamlValue], line: int = 0) -> YamlValue:  # Any: whatever the file holds
    if id(value) in known:
        return known[id(value)]  # repeated by an alias: once is enough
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
    if isinstance(value, str) and _STAND_IN in value:
        raise ValueError(f"line {line}: a value here has letters of an unknown code page: save the file as UTF-8")
    return str(value)
