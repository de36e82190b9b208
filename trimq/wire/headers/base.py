"""The base of all typed headers, which are declared once as a struct, decoded leniently and encoded as strings.

A header is a frozen struct whose fields have snake-case names in Python and Java's names on the wire. Decoding accepts
strings, numbers and booleans ("4", 4; "true", "1", true), because clients send all of these. It treats an empty value
as missing and ignores unknown fields. It also checks that each number fits the width that Java declares, so that later
code cannot overflow. Encoding converts every value to a string, and omits None and empty values.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, Self

import msgspec

from trimq.errors import ProtocolError
from trimq.wire.header_json import DECODE_ERRORS, I32, I64

__all__ = ["I32", "I64", "Header"]


class Header(msgspec.Struct, frozen=True, gc=False, kw_only=True, rename="camel"):
    """The base of all typed headers."""

    quiet: ClassVar[frozenset[str]] = frozenset()
    """The Python names of extension fields that are omitted if False or -1, and otherwise sent as numbers."""

    @classmethod
    def from_ext(cls, ext: Mapping[str, object]) -> Self:
        """Decode ext fields. Raises `ProtocolError`, naming the missing or invalid field."""
        try:
            return msgspec.convert(ext, cls, strict=False)
        except DECODE_ERRORS:
            pass
        try:
            return msgspec.convert({k: v for k, v in ext.items() if v not in ("", None)}, cls, strict=False)
        except DECODE_ERRORS as error:
            raise ProtocolError(f"{cls.__name__}: {error}") from None

    def to_ext(self) -> dict[str, str]:
        """Return the fields as strings under their wire names. None and empty strings are omitted."""
        ext: dict[str, str] = {}
        for name, key in zip(self.__struct_fields__, self.__struct_encode_fields__, strict=True):
            value = getattr(self, name)
            if name in self.quiet:
                if value is True:
                    ext[key] = "1"
                elif value is not False and value != -1:
                    ext[key] = str(value)
            elif value is True:
                ext[key] = "true"
            elif value is False:
                ext[key] = "false"
            elif value is not None and value != "":
                ext[key] = str(value)
        return ext
