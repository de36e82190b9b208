# A scanner for compact JSON as clients write it, shared by the broker's compiled modules.
#
# The scan functions return the position after the token, or NULL for anything unusual, which the caller leaves to the
# full decoder. They never read at or past `end`. With `ascii_only`, strings must not contain bytes above 126.

from libc.stdint cimport uint8_t
from libc.string cimport memcmp

cdef struct Value:
    const uint8_t* at       # for a string, the content without quotes, still escaped
    Py_ssize_t size
    bint quoted
    bint escaped

cdef inline bint equals(const Value* value, const char* word, Py_ssize_t size) noexcept nogil:
    return value.size == size and memcmp(value.at, word, size) == 0

cdef inline const uint8_t* scan_string(
    const uint8_t* at, const uint8_t* end, Value* value, bint ascii_only
) noexcept nogil:
    """Scan a string whose opening quote is at `at`."""
    cdef uint8_t c
    at += 1
    value.at = at
    value.quoted = True
    value.escaped = False
    while at < end:
        c = at[0]
        if c == 34:  # "
            value.size = at - value.at
            return at + 1
        if c == 92:  # backslash
            value.escaped = True
            at += 1
            if at == end:
                return NULL
            c = at[0]
        if c < 32 or (ascii_only and c > 126):
            return NULL
        at += 1
    return NULL

cdef inline const uint8_t* scan_name(
    const uint8_t* at, const uint8_t* end, Value* name, bint ascii_only
) noexcept nogil:
    """Scan a member name, which must have no escapes, and its colon."""
    if at >= end or at[0] != 34:
        return NULL
    at = scan_string(at, end, name, ascii_only)
    if at == NULL or name.escaped or at == end or at[0] != 58:
        return NULL
    return at + 1

cdef inline const uint8_t* scan_value(
    const uint8_t* at, const uint8_t* end, Value* value, bint ascii_only
) noexcept nogil:
    """Scan a string, a boolean, or a run of digits and minus signs."""
    if at < end and at[0] == 34:
        return scan_string(at, end, value, ascii_only)
    value.at = at
    value.quoted = value.escaped = False
    while at < end and (at[0] == 45 or 48 <= at[0] <= 57):  # - 0..9
        at += 1
    if at == value.at:
        if end - at >= 4 and memcmp(at, b"true", 4) == 0:
            at += 4
        elif end - at >= 5 and memcmp(at, b"false", 5) == 0:
            at += 5
    value.size = at - value.at
    return at if value.size else NULL

cdef inline int _code_unit(const uint8_t* at, const uint8_t* end) noexcept nogil:
    """Return the value of four hex digits, or -1 if they are missing or invalid."""
    cdef int digit, unit = 0
    if end - at < 4:
        return -1
    for digit in range(4):
        if 48 <= at[digit] <= 57:
            unit = unit << 4 | (at[digit] - 48)
        elif 97 <= at[digit] | 32 <= 102:
            unit = unit << 4 | ((at[digit] | 32) - 87)
        else:
            return -1
    return unit

cdef inline uint8_t* _put_utf8(uint8_t* to, int point) noexcept nogil:
    cdef int more = (point > 0x7F) + (point > 0x7FF) + (point > 0xFFFF)
    to[0] = (0xFF80 >> more | point >> 6 * more) & 0xFF if more else point
    while more:
        more -= 1
        to += 1
        to[0] = 0x80 | point >> 6 * more & 0x3F
    return to + 1

cdef inline uint8_t* unescape(const uint8_t* at, const uint8_t* end, uint8_t* to) noexcept nogil:
    """Decode a JSON string's content to UTF-8, which is never longer. Return its end, or NULL for a bad escape.

    The caller guarantees that a byte follows each backslash, as `scan_string` does.
    """
    cdef uint8_t c
    cdef int point, low
    while at < end:
        c = at[0]
        at += 1
        if c == 92:
            c = at[0]
            at += 1
            if c == 117:  # u
                point = _code_unit(at, end)
                if point < 0 or 0xDC00 <= point <= 0xDFFF:
                    return NULL
                at += 4
                if 0xD800 <= point <= 0xDBFF:
                    low = _code_unit(at + 2, end) if end - at >= 6 and at[0] == 92 and at[1] == 117 else -1
                    if not 0xDC00 <= low <= 0xDFFF:
                        return NULL
                    point = 0x10000 + ((point - 0xD800) << 10 | (low - 0xDC00))
                    at += 6
                to = _put_utf8(to, point)
                continue
            elif c == 110:
                c = 10
            elif c == 116:
                c = 9
            elif c == 114:
                c = 13
            elif c == 98:
                c = 8
            elif c == 102:
                c = 12
            elif c != 34 and c != 92 and c != 47:
                return NULL
        to[0] = c
        to += 1
    return to
