"""SQL92 subscriptions: compiles a condition into a closure over the properties of a message.

**Grammar.** The grammar is that of RocketMQ's filter module, including its quirks: NOT and signs bind tighter than
comparisons; IN and the text operators accept only literals; `<`, `>` and BETWEEN accept numbers and properties; and
there is no arithmetic.

    condition  = and { OR and }
    and        = equality { AND equality }
    equality   = comparison { ( "=" | "<>" ) comparison | IS [ NOT ] NULL }
    comparison = unary { ( ">" | ">=" | "<" | "<=" ) unary
                       | [ NOT ] BETWEEN unary AND unary
                       | [ NOT ] IN "(" string { "," string } ")"
                       | [ NOT ] ( CONTAINS | STARTSWITH | ENDSWITH ) string }
    unary      = [ "+" | "-" | NOT ] unary | literal | property | "(" condition ")"

A condition is compiled once into nested closures. AND and OR chains are flat loops, so neither parsing nor evaluation
recurses deeper than `DEPTH_MAX` levels. The cost of an expression is bounded by its length, its nesting and its number
of property lookups. No operator backtracks.

The parser is hand-written. A parser generator added more to the broker's startup time than all other imports together
(decision 0003), and hand-written errors can suggest a fix.

**Tokens.** The lexical rules are also RocketMQ's (its `SelectorParser` grammar): case-insensitive keywords;
case-sensitive property names of letters, digits, `_` and `$`; single-quoted strings with `''` for a quote; integer and
floating-point literals; and `--` and `/* */` comments. Unlike in RocketMQ, unexpected text is an error even after a
complete condition. RocketMQ stops parsing there, so `a LIKE 'x'` silently becomes `a`, which matches no message.
Tokenizing takes linear time for any input, because no pattern is ambiguous.

**Values** are compared as in RocketMQ, with Java's types, conversions and conversion errors. A property is always a
string. When it is compared with a literal, it is converted to the literal's type. If the conversion fails, the *whole*
condition fails to match (`NoMatch`): `a > 3 OR b = 'x'` matches no message whose `a` is `3.5`, because 3 is an Integer.
This is surprising, but a consumer that moves between RocketMQ and trimq depends on it. `tests/compat` checks these
rules against the results of RocketMQ's own module.

A missing property is null (None), and so is a comparison with it. Equality follows Java's evaluation order: a missing
left operand gives null, and a missing right operand gives false.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias, cast

from trimq.message.tags import FilterError

__all__ = [
    "DEPTH_MAX",
    "END",
    "KEYWORDS",
    "LENGTH_MAX",
    "LOOKUPS_MAX",
    "Condition",
    "Long",
    "Lookup",
    "NoMatch",
    "SqlError",
    "Token",
    "Value",
    "compare",
    "compile_sql",
    "equal",
    "order",
    "to_boolean",
    "to_double",
    "to_integer",
    "to_long",
    "tokens",
]


class NoMatch(Exception):
    """The condition cannot be evaluated for this message, which therefore does not match."""


class Long(int):
    """An integer literal that exceeds 32 bits. A string compared with it is parsed as a 64-bit number."""


Value: TypeAlias = "str | int | float | bool | None"
"""A String, Integer (`int`), `Long`, Double (`float`), Boolean or null."""

_DOUBLE: Final = re.compile(
    r"[+-]?(?:NaN|Infinity|(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?[fFdD]?)", re.ASCII
)
_HEX_DOUBLE: Final = re.compile(
    r"([+-]?0[xX](?:[0-9a-fA-F]+(?:\.[0-9a-fA-F]*)?|\.[0-9a-fA-F]+)[pP][+-]?[0-9]+)[fFdD]?", re.ASCII
)
_DIGITS_MAX: Final = 19
_BLANKS: Final = "".join(map(chr, range(33)))
"""The characters that Java trims: all up to and including the space."""


def _whole(text: str, bits: int) -> int:
    digits = text[1:] if text[:1] in ("+", "-") else text
    # Java accepts decimal digits of any script that fit in one UTF-16 unit.
    if not digits.isdecimal() or max(digits) > "\uffff":
        raise NoMatch
    digits = digits.lstrip("0") or "0"
    if len(digits) > _DIGITS_MAX:
        raise NoMatch
    value = -int(digits) if text[0] == "-" else int(digits)
    if not -(1 << (bits - 1)) <= value < 1 << (bits - 1):
        raise NoMatch
    return value


def to_integer(text: str) -> int:
    """Parse like Java's `Integer.valueOf`. Raises `NoMatch`."""
    return _whole(text, 32)


def to_long(text: str) -> int:
    """Parse like Java's `Long.valueOf`. Raises `NoMatch`."""
    return _whole(text, 64)


def to_double(text: str) -> float:
    """Parse like Java's `Double.valueOf`: decimal, hexadecimal, NaN or Infinity, trimmed. Raises `NoMatch`."""
    stripped = text.strip(_BLANKS)
    if _DOUBLE.fullmatch(stripped) is not None:
        return float(stripped.rstrip("fFdD") if stripped[-1] in "fFdD" else stripped)
    hexadecimal = _HEX_DOUBLE.fullmatch(stripped)
    if hexadecimal is None:
        raise NoMatch
    try:
        return float.fromhex(hexadecimal[1])
    except OverflowError:
        return float("-inf") if stripped[0] == "-" else float("inf")


def to_boolean(text: str) -> bool:
    """Parse like Java's `Boolean.valueOf`: anything but a case-insensitive `true` is false."""
    return text.lower() == "true"


def _of_double(left: float, right: float) -> int:
    """Compare like Java's `Double.compare`: NaN equals itself and is the greatest value, and -0.0 is less than 0.0."""
    if left < right:
        return -1
    if left > right:
        return 1
    if left == right:
        if left != 0.0:
            return 0
        return (str(right)[0] == "-") - (str(left)[0] == "-")
    return (left != left) - (right != right)


def _of_int(left: int, right: int) -> int:
    return (left > right) - (left < right)


def order(left: Value, right: Value) -> int | None:
    """Return the sign of left − right for `<`, `<=`, `>` and `>=`, or None if either is null.

    Two strings are compared as doubles. Raises `NoMatch` if a string is not a number.
    """
    if left is None or right is None:
        return None
    if isinstance(left, str) and isinstance(right, str):
        return _of_double(to_double(left), to_double(right))
    return compare(left, right)


def compare(left: str | float | bool, right: str | float | bool) -> int:
    """Return the sign of left − right after conversion to a common type, or -1 if there is none. Raises `NoMatch`."""
    if isinstance(left, bool):
        if isinstance(right, bool):
            return _of_int(left, right)
        if isinstance(right, str):
            raise NoMatch  # a failed cast in RocketMQ
        return -1
    if isinstance(left, str):
        if isinstance(right, bool):
            return _of_int(to_boolean(left), right)
        if isinstance(right, str):
            return (left > right) - (left < right)
        return _of_text(left, right)
    if isinstance(right, bool):
        return -1
    if isinstance(right, str):
        return -_of_text(right, left)
    if isinstance(left, float) or isinstance(right, float):
        return _of_double(float(left), float(right))
    return _of_int(left, right)


def _of_text(text: str, number: float) -> int:
    if isinstance(number, float):
        return _of_double(to_double(text), number)
    return _of_int(to_long(text) if isinstance(number, Long) else to_integer(text), number)


def equal(left: Value, right: Value) -> bool | None:
    """Evaluate `left = right`. Raises `NoMatch`.

    Two nulls are equal. Otherwise, a null on the left gives null, and a null on the right gives false.
    """
    if left is None:
        return True if right is None else None
    if right is None:
        return False
    return compare(left, right) == 0


END: Final = "end"

KEYWORDS: Final = frozenset(
    ["NOT", "AND", "OR", "BETWEEN", "IN", "TRUE", "FALSE", "NULL", "IS", "CONTAINS", "STARTSWITH", "ENDSWITH"]
)  # reserved: these cannot be property names


class Token(NamedTuple):
    """A lexical token."""

    kind: str
    """A keyword, an operator, or one of `name`, `string`, `integer`, `float`, `end`."""
    text: str
    """The source text. For a string, the unquoted value."""
    at: int
    """The index of the token's first character."""


class SqlError(FilterError):
    """An invalid expression. The message gives the position and suggests a fix."""

    def __init__(self, text: str, at: int, problem: str) -> None:
        line = text.count("\n", 0, at) + 1
        column = at - (text.rfind("\n", 0, at) + 1) + 1
        near = " ".join(text[max(0, at - 12) : at + 20].split())
        super().__init__(f"line {line}, column {column}: {problem}" + (f" (near: {near})" if near else ""))
        self.at = at


_WORD: Final = re.compile(
    r"(?P<space>[ \t\n\r\f]+)"
    r"|(?P<float>[0-9]+(?:\.[0-9]*(?:[eE][+-]?[0-9]+)?|[eE][+-]?[0-9]+)|\.[0-9]+(?:[eE][+-]?[0-9]+)?)"
    r"|(?P<integer>(?:0|[1-9][0-9]*[lL]?))"
    r"|(?P<name>[A-Za-z_$][A-Za-z0-9_$]*)"
    r"|(?P<operator><>|<=|>=|[=<>(),+-])",
    re.ASCII,
)


def tokens(text: str) -> list[Token]:
    """Return all tokens of the text, followed by `end`. Raises `SqlError` at the first invalid character."""
    found: list[Token] = []
    at, end = 0, len(text)
    while at < end:
        if text.startswith(("--", "/*"), at):
            at = _comment(text, at)
            continue
        if text[at] == "'":
            token, at = _string(text, at)
            found.append(token)
            continue
        match = _WORD.match(text, at)
        if match is None:
            raise SqlError(text, at, f"unexpected character {text[at]!r}{_ADVICE.get(text[at], '')}")
        kind, word = match.lastgroup or "", match[0]
        if kind == "name" and word.upper() in KEYWORDS:
            kind = word.upper()
        elif kind == "operator":
            kind = word
        if kind != "space":
            found.append(Token(kind, word, at))
        at = match.end()
    found.append(Token(END, "", end))
    return found


_ADVICE: Final = {
    '"': ": use single quotes for strings",
    "!": ": use <> for not equal",
    "&": ": use AND",
    "|": ": use OR",
    ".": ": property names may contain only letters, digits, _ and $",
    "*": ": filters do not support arithmetic",
    "/": ": filters do not support arithmetic",
    "%": ": filters do not support arithmetic",
}


def _comment(text: str, at: int) -> int:
    """Return the index after the comment at `at`. A `--` comment may run to the end of the text."""
    if text[at] == "-":
        stops = [stop for stop in (text.find("\n", at), text.find("\r", at)) if stop >= 0]
        return min(stops) + 1 if stops else len(text)
    stop = text.find("*/", at + 2)
    if stop < 0:
        raise SqlError(text, at, "unterminated comment: close it with */")
    return stop + 2


def _string(text: str, at: int) -> tuple[Token, int]:
    stop = text.find("'", at + 1)
    while stop >= 0 and text.startswith("'", stop + 1):
        stop = text.find("'", stop + 2)
    if stop < 0:
        raise SqlError(text, at, "unterminated string: close it with '")
    return Token("string", text[at + 1 : stop].replace("''", "'"), at), stop + 1


LENGTH_MAX: Final = 8_192
"""The maximum length of an expression, in characters."""
DEPTH_MAX: Final = 32
"""The maximum nesting of parentheses, NOTs, signs and chained comparisons."""
LOOKUPS_MAX: Final = 256
"""The maximum number of property lookups per evaluation."""

_DOUBLE_MAX: Final = 1.7976931348623157e308
_DOUBLE_MIN: Final = 4.9e-324

Lookup: TypeAlias = "Callable[[str], str | None]"
"""Returns the value of a property by name, or None if the message does not have it."""
Evaluate: TypeAlias = "Callable[[Lookup], Value]"


@dataclass(frozen=True, slots=True)
class Condition:
    """A compiled expression."""

    evaluate: Callable[[Lookup], Value]
    """Returns True, False or None (unknown). Raises `NoMatch` if a property cannot be converted for a comparison."""
    names: frozenset[str]
    """The properties that the condition reads."""
    lookups: int
    """The maximum number of property lookups per evaluation."""

    def matches(self, lookup: Lookup) -> bool:
        """Return whether a message with these properties matches. An unknown result is not a match."""
        try:
            return self.evaluate(lookup) is True
        except NoMatch:
            return False


@dataclass(frozen=True, slots=True)
class _Part:
    """A parsed subexpression: its evaluator, and the facts needed to type-check the enclosing expression."""

    evaluate: Evaluate
    at: int
    depth: int = 0
    name: str | None = None
    """The property name, if the subexpression is a property."""
    literal: bool = False
    value: Value = None
    """The value, if the subexpression is a literal."""
    boolean: bool = False
    """Whether the subexpression is a condition, TRUE, FALSE or NULL."""


def compile_sql(text: str) -> Condition:
    """Compile an expression. Raises `SqlError` with the line, the column and a hint."""
    if len(text) > LENGTH_MAX:
        raise SqlError(text, LENGTH_MAX, f"the expression has {len(text)} characters, over the limit of {LENGTH_MAX}")
    return _Parser(text).condition()


class _Parser:
    """A recursive descent parser whose depth is bounded by `DEPTH_MAX`."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._tokens = tokens(text)
        self._next = 0
        self._depth = 0
        self._names: dict[str, None] = {}
        self._lookups = 0

    def condition(self) -> Condition:
        if self._token.kind == END:
            raise self._error("the expression is empty: write a condition, such as price > 10")
        part = self._boolean(self._or())
        if self._token.kind != END:
            raise self._error(
                f"expected AND, OR, a comparison or the end of the expression, found {_show(self._token)}"
            )
        return Condition(part.evaluate, frozenset(self._names), self._lookups)

    # --- tokens

    @property
    def _token(self) -> Token:
        return self._tokens[self._next]

    def _take(self, *kinds: str) -> Token | None:
        token = self._tokens[self._next]
        if token.kind not in kinds:
            return None
        self._next += 1
        return token

    def _expect(self, kind: str, what: str) -> Token:
        token = self._take(kind)
        if token is None:
            raise self._error(f"expected {what}, found {_show(self._token)}")
        return token

    def _error(self, problem: str, at: int | None = None) -> SqlError:
        return SqlError(self._text, self._token.at if at is None else at, problem)

    def _boolean(self, part: _Part) -> _Part:
        if part.boolean:
            return part
        if part.name is None:
            raise self._error("expected a condition, found a value: use it in a comparison", part.at)
        # A bare property is never true, because all properties are strings.
        evaluate = part.evaluate
        return _Part(lambda lookup: None if evaluate(lookup) is None else False, part.at, part.depth, boolean=True)

    def _deeper(self, at: int, *parts: _Part) -> int:
        depth = 1 + max(part.depth for part in parts)
        if depth > DEPTH_MAX:
            raise self._error(f"nested more than {DEPTH_MAX} levels deep", at)
        return depth

    # --- grammar

    def _or(self) -> _Part:
        return self._chain("OR", self._and, _any_of)

    def _and(self) -> _Part:
        return self._chain("AND", self._equality, _all_of)

    def _chain(
        self, word: str, operand: Callable[[], _Part], joined: Callable[[Sequence[Evaluate]], Evaluate]
    ) -> _Part:
        first = operand()
        if self._token.kind != word:
            return first
        parts = [self._boolean(first)]
        while self._take(word):
            parts.append(self._boolean(operand()))
        depth = max(part.depth for part in parts) + 1
        return _Part(joined([part.evaluate for part in parts]), first.at, depth, boolean=True)

    def _equality(self) -> _Part:
        left = self._comparison()
        while True:
            token = self._take("=", "<>", "IS")
            if token is None:
                return left
            if token.kind == "IS":
                negated = self._take("NOT") is not None
                self._expect("NULL", "NULL or NOT NULL after IS")
                evaluate = _is_null(left.evaluate, negated)
                left = _Part(evaluate, left.at, self._deeper(token.at, left), boolean=True)
            else:
                left = self._equal(left, self._comparison(), token)

    def _equal(self, left: _Part, right: _Part, token: Token) -> _Part:
        for part in (left, right):
            if part.literal and part.value is None:
                raise self._error(f"cannot compare NULL with {token.text}: use IS NULL or IS NOT NULL", part.at)
        if left.literal and left.boolean and right.literal and not right.boolean:
            raise self._error("a boolean cannot be compared with a number or a string", right.at)
        evaluate = _equals(left, right)
        if token.kind == "<>":
            evaluate = _negated(evaluate)
        return _Part(evaluate, left.at, self._deeper(token.at, left, right), boolean=True)

    def _comparison(self) -> _Part:
        left = self._unary()
        while True:
            token = self._token
            if token.kind in _ORDERS:
                self._next += 1
                left = self._ordered(left, self._unary(), token)
                continue
            negated = token.kind == "NOT"
            word = self._tokens[self._next + 1].kind if negated else token.kind
            if word not in _WORDS:
                return left
            self._next += 2 if negated else 1
            left = self._keyword_comparison(left, word, token, negated)

    def _ordered(self, left: _Part, right: _Part, token: Token) -> _Part:
        self._check_order(token.text, left, right)
        evaluate = _ordered(left, right, token.kind)
        return _Part(evaluate, left.at, self._deeper(token.at, left, right), boolean=True)

    def _check_order(self, word: str, *parts: _Part) -> None:
        for part in parts:
            if part.boolean or (part.literal and not _is_number(part.value)):
                raise self._error(f"{word} compares only numbers and properties: use = or <> for other values", part.at)

    def _keyword_comparison(self, left: _Part, word: str, token: Token, negated: bool) -> _Part:
        if word == "BETWEEN":
            return self._between(left, token, negated)
        if word == "IN":
            wanted = self._strings()
            if left.name is None:
                raise self._error("the left side of IN must be a property", left.at)
            evaluate = _in(left.evaluate, wanted, negated)
        else:
            text = self._expect("string", f"a single-quoted string after {word}").text
            evaluate = _TEXT_TESTS[word](left.evaluate, text, negated)
        return _Part(evaluate, left.at, self._deeper(token.at, left), boolean=True)

    def _strings(self) -> frozenset[str]:
        self._expect("(", "'(' after IN")
        found = [self._expect("string", "a single-quoted string (IN accepts only strings)").text]
        while self._take(","):
            found.append(self._expect("string", "a single-quoted string (IN accepts only strings)").text)
        self._expect(")", "',' or ')'")
        return frozenset(found)

    def _between(self, value: _Part, token: Token, negated: bool) -> _Part:
        low = self._unary()
        self._expect("AND", "AND after the lower bound of BETWEEN")
        high = self._unary()
        if not negated and low.literal and high.literal:
            if low.value is None or high.value is None:
                raise self._error("the bounds of BETWEEN cannot be NULL", low.at)
            if _is_number(low.value) and _is_number(high.value) and compare(high.value, low.value) < 0:
                raise self._error("the lower bound of BETWEEN must not exceed the upper bound", low.at)
        self._check_order("BETWEEN", value, low, high)
        depth = self._deeper(token.at, value, low, high)
        below, above = ("<", ">") if negated else (">=", "<=")
        sides = [_ordered(value, low, below), _ordered(value, high, above)]
        return _Part((_any_of if negated else _all_of)(sides), value.at, depth, boolean=True)

    def _unary(self) -> _Part:
        token = self._take("+", "-", "NOT")
        if token is None:
            return self._primary()
        self._enter(token)
        right = self._unary()
        self._depth -= 1
        if token.kind == "+":
            return right
        depth = self._deeper(token.at, right)
        if token.kind == "NOT":
            return _Part(_negated(self._boolean(right).evaluate), token.at, depth, boolean=True)
        return _Part(_minus(right), token.at, depth)

    def _enter(self, token: Token) -> None:
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise self._error(f"nested more than {DEPTH_MAX} levels deep", token.at)

    def _primary(self) -> _Part:
        token = self._token
        self._next += 1
        match token.kind:
            case "name":
                return self._property(token)
            case "string":
                return _literal(token.text, token.at)
            case "integer":
                return _literal(self._integer(token), token.at)
            case "float":
                return _literal(self._double(token), token.at)
            case "TRUE" | "FALSE":
                return _literal(token.kind == "TRUE", token.at, boolean=True)
            case "NULL":
                return _literal(None, token.at, boolean=True)
            case "(":
                self._enter(token)
                inside = self._or()
                self._expect(")", "a closing ')'")
                self._depth -= 1
                return inside
        self._next -= 1
        raise self._error(f"expected a property, a value or '(', found {_show(token)}")

    def _property(self, token: Token) -> _Part:
        self._lookups += 1
        if self._lookups > LOOKUPS_MAX:
            raise self._error(f"more than {LOOKUPS_MAX} property references", token.at)
        name = token.text
        self._names[name] = None
        return _Part(lambda lookup: lookup(name), token.at, name=name)

    def _integer(self, token: Token) -> int:
        digits = token.text.rstrip("lL")
        if len(digits) > 19 or int(digits) >= 1 << 63:
            raise self._error("the number does not fit in 64 bits", token.at)
        value = int(digits)
        return value if value < 1 << 31 else Long(value)

    def _double(self, token: Token) -> float:
        value = float(token.text)
        if not _DOUBLE_MIN <= value <= _DOUBLE_MAX:
            raise self._error("the number is outside the range 4.9E-324 to 1.8E308: write zero as 0", token.at)
        return value


def _show(token: Token) -> str:
    if token.kind == END:
        return "the end of the expression"
    return f"the string '{token.text}'" if token.kind == "string" else repr(token.text)


def _is_number(value: Value) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


# --- closures. Each takes `lookup` and returns a value. Common cases are specialized.


def _literal(value: Value, at: int, *, boolean: bool = False) -> _Part:
    return _Part(lambda lookup: value, at, literal=True, value=value, boolean=boolean)


def _all_of(parts: Sequence[Evaluate]) -> Evaluate:
    def evaluate(lookup: Lookup) -> Value:
        unknown = False
        for part in parts:
            value = part(lookup)
            if value is False:
                return False
            if value is None:
                unknown = True
        return None if unknown else True

    return evaluate


def _any_of(parts: Sequence[Evaluate]) -> Evaluate:
    def evaluate(lookup: Lookup) -> Value:
        unknown = False
        for part in parts:
            value = part(lookup)
            if value is True:
                return True
            if value is None:
                unknown = True
        return None if unknown else False

    return evaluate


def _negated(part: Evaluate) -> Evaluate:
    def evaluate(lookup: Lookup) -> Value:
        value = part(lookup)
        return None if value is None else not value

    return evaluate


def _minus(part: _Part) -> Evaluate:
    if part.literal and _is_number(part.value):
        number = cast(float, part.value)
        value: Value = Long(-number) if isinstance(number, Long) else -number
        return lambda lookup: value
    inner = part.evaluate

    def evaluate(lookup: Lookup) -> Value:
        value = inner(lookup)
        if not _is_number(value):
            return None
        number = cast(float, value)
        return Long(-number) if isinstance(number, Long) else -number

    return evaluate


def _is_null(part: Evaluate, negated: bool) -> Evaluate:
    return lambda lookup: (part(lookup) is None) is not negated


def _in(part: Evaluate, wanted: frozenset[str], negated: bool) -> Evaluate:
    def evaluate(lookup: Lookup) -> Value:
        value = part(lookup)
        return None if value is None else (value in wanted) is not negated

    return evaluate


def _equals(left: _Part, right: _Part) -> Evaluate:
    one, two = left.evaluate, right.evaluate
    if left.name is not None and right.literal and isinstance(right.value, str):
        wanted = right.value

        def evaluate(lookup: Lookup) -> Value:
            value = one(lookup)
            return None if value is None else value == wanted

        return evaluate
    return lambda lookup: equal(one(lookup), two(lookup))


_ORDERS: Final[dict[str, Callable[[int], bool]]] = {
    ">": lambda sign: sign > 0,
    ">=": lambda sign: sign >= 0,
    "<": lambda sign: sign < 0,
    "<=": lambda sign: sign <= 0,
}


def _ordered(left: _Part, right: _Part, word: str) -> Evaluate:
    one, two, holds = left.evaluate, right.evaluate, _ORDERS[word]

    def evaluate(lookup: Lookup) -> Value:
        sign = order(one(lookup), two(lookup))
        return None if sign is None else holds(sign)

    return evaluate


def _text_test(holds: Callable[[str, str], bool]) -> Callable[[Evaluate, str, bool], Evaluate]:
    def make(part: Evaluate, wanted: str, negated: bool) -> Evaluate:
        def evaluate(lookup: Lookup) -> Value:
            if not wanted:
                return False
            value = part(lookup)
            return isinstance(value, str) and holds(value, wanted) is not negated

        return evaluate

    return make


_TEXT_TESTS: Final = {
    "CONTAINS": _text_test(lambda value, wanted: wanted in value),
    "STARTSWITH": _text_test(str.startswith),
    "ENDSWITH": _text_test(str.endswith),
}

_WORDS: Final = frozenset({"BETWEEN", "IN", *_TEXT_TESTS})
