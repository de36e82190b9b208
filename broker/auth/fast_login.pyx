# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""Compiled verification of request signatures, without creating a Python object per header field.

This module handles only *plain* JSON headers, as clients write them: compact, with no duplicate fields, and with only
strings, integers and booleans as values. Any other header falls back to `broker.server.access`, which parses every
header and is the only place that rejects a request. Every length is bounds-checked before use.

The HMAC calls OpenSSL's public functions directly, in the library that `hashlib` uses. Through `hashlib` a check takes
twice as long, mostly to create objects. If OpenSSL is built into the interpreter, the `hmac` module is used instead.
"""

import ctypes
import hmac
from binascii import b2a_base64
from hashlib import sha1

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uintptr_t
from libc.string cimport memcmp, memcpy

from trimq.wire._json cimport Value, equals, scan_name, scan_value, unescape

cdef enum:
    FIELDS = 32
    NAMING = 5
    LONGEST = 0x10000

cdef struct Field:
    Value name
    Value value

cdef struct Signed:
    Value code
    Value given
    Value body
    Py_ssize_t header
    Py_ssize_t count
    Field[FIELDS] fields

cdef tuple _names = (b"AccessKey", b"topic", b"b", b"consumerGroup", b"group")  # `_naming` points into these
cdef Value[NAMING] _naming
cdef Py_ssize_t _each
for _each in range(NAMING):
    _naming[_each].at = <const uint8_t*>PyBytes_AS_STRING(_names[_each])
    _naming[_each].size = PyBytes_GET_SIZE(_names[_each])


cdef uint8_t[0x10000 + 2 * NAMING] _written
"""Scratch buffer for data extracted from a header. The data is never longer than the header."""


cdef const uint8_t* _fields(const uint8_t* at, const uint8_t* end, Field* fields, Py_ssize_t* count) noexcept nogil:
    """Parse the ext fields at their opening brace, sorted by name. Return the position after them, or NULL."""
    cdef Field field
    cdef Py_ssize_t place, shorter
    cdef int order
    count[0] = 0
    if at >= end or at[0] != 123:
        return NULL
    while True:
        at = scan_name(at + 1, end, &field.name, ascii_only=False)
        if at == NULL or count[0] == FIELDS:
            return NULL
        at = scan_value(at, end, &field.value, ascii_only=False)
        if at == NULL or at == end:
            return NULL
        place = count[0]
        while place:
            shorter = min(field.name.size, fields[place - 1].name.size)
            order = memcmp(field.name.at, fields[place - 1].name.at, shorter)
            if order == 0:
                if field.name.size == fields[place - 1].name.size:
                    return NULL  # duplicate field
                order = -1 if field.name.size < fields[place - 1].name.size else 1
            if order > 0:
                break
            fields[place] = fields[place - 1]
            place -= 1
        fields[place] = field
        count[0] += 1
        if at[0] == 125:
            return at + 1
        if at[0] != 44:
            return NULL


cdef bint _read(bytes frame, Signed* found) noexcept:
    """Parse the frame into `found`. Return whether it is a plain request with a signature."""
    cdef const uint8_t* data = <const uint8_t*>PyBytes_AS_STRING(frame)
    cdef Py_ssize_t size = PyBytes_GET_SIZE(frame), header, each
    cdef const uint8_t* at
    cdef const uint8_t* end
    cdef Value name, value
    cdef int seen = 0
    if size < 6 or data[0] or data[1]:
        return False
    header = data[2] << 8 | data[3]
    if header < 2 or header > size - 4 or data[4] != 123:
        return False
    at, end = data + 4, data + 4 + header
    while True:
        at = scan_name(at + 1, end, &name, ascii_only=False)
        if at == NULL:
            return False
        if equals(&name, b"extFields", 9):
            if seen & 1:
                return False
            seen |= 1
            at = _fields(at, end, found.fields, &found.count)
        else:
            at = scan_value(at, end, &value, ascii_only=False)
            if equals(&name, b"code", 4):
                if seen & 2:
                    return False
                seen |= 2
                found.code = value
            elif equals(&name, b"flag", 4):
                if seen & 4 or at == NULL or value.size != 1 or (value.at[0] != 48 and value.at[0] != 50):
                    return False  # a response, or an unknown flag
                seen |= 4
        if at == NULL or at == end:
            return False
        if at[0] == 125:
            break
        if at[0] != 44:
            return False
    if at + 1 != end or seen & 3 != 3:
        return False
    found.given.size = 0
    for each in range(found.count):
        if equals(&found.fields[each].name, b"Signature", 9):
            found.given = found.fields[each].value
    found.header = header
    found.body.at, found.body.size = end, size - 4 - header
    return found.given.size > 0


cdef Py_ssize_t _values(const Signed* found, uint8_t* to) noexcept nogil:
    """Write the signed values, which are no longer than the header. Return their length, or -1 if not plain."""
    cdef uint8_t* begin = to
    cdef const Value* value
    cdef Py_ssize_t each
    for each in range(found.count):
        if not equals(&found.fields[each].name, b"Signature", 9):
            value = &found.fields[each].value
            to = unescape(value.at, value.at + value.size, to)
            if to == NULL:
                return -1
    return to - begin


cdef bytes _requested(const Signed* found):
    """Return a cache key made of the request code and the names that authorization depends on."""
    cdef uint8_t* to = _written
    cdef const Field* field
    cdef Py_ssize_t word, each
    memcpy(to, found.code.at, found.code.size)
    to += found.code.size
    for word in range(NAMING):
        to[0] = 0  # a separator that cannot occur in a JSON string
        to += 1
        for each in range(found.count):
            field = &found.fields[each]
            if equals(&field.name, <const char*>_naming[word].at, _naming[word].size):
                to[0] = 1
                memcpy(to + 1, field.value.at, field.value.size)
                to += 1 + field.value.size
                break
    return PyBytes_FromStringAndSize(<const char*>_written, to - _written)


def read_signed(bytes frame not None):
    """Return (cache key, signature, signed bytes) for a request, or None if it is not plain and signed.

    Requests with equal cache keys need the same rights.
    """
    cdef Signed found
    cdef Py_ssize_t size
    if not _read(frame, &found):
        return None
    requested, size = _requested(&found), _values(&found, _written)
    if size < 0:
        return None
    given = PyBytes_FromStringAndSize(<const char*>found.given.at, found.given.size)
    return requested, given, _written[:size] + frame[4 + found.header :]


ctypedef void* (*Sha1)() noexcept nogil
ctypedef void* (*New)() noexcept nogil
ctypedef void (*Free)(void* context) noexcept nogil
ctypedef int (*Begin)(void* context, void* kind, void* engine) noexcept nogil
ctypedef int (*Copy)(void* to, void* context) noexcept nogil
ctypedef int (*Update)(void* context, const void* data, size_t size) noexcept nogil
ctypedef int (*Final)(void* context, uint8_t* digest, unsigned int* size) noexcept nogil

cdef enum:
    BLOCK = 64
    DIGEST = 20

cdef void* _work = NULL
"""The context of the hash being computed, or NULL if OpenSSL's functions are unavailable."""
cdef list _found = []
try:
    import _hashlib

    _library = ctypes.CDLL(_hashlib.__file__)
    for _function in ("EVP_sha1", "EVP_MD_CTX_new", "EVP_MD_CTX_free", "EVP_DigestInit_ex", "EVP_MD_CTX_copy_ex",
                      "EVP_DigestUpdate", "EVP_DigestFinal_ex"):
        _found.append(ctypes.cast(getattr(_library, _function), ctypes.c_void_p).value)
except (ImportError, AttributeError, OSError):
    _found = [0] * 7
cdef Sha1 _sha1 = <Sha1><uintptr_t>_found[0]
cdef New _new = <New><uintptr_t>_found[1]
cdef Free _free = <Free><uintptr_t>_found[2]
cdef Begin _begin = <Begin><uintptr_t>_found[3]
cdef Copy _copy = <Copy><uintptr_t>_found[4]
cdef Update _update = <Update><uintptr_t>_found[5]
cdef Final _final = <Final><uintptr_t>_found[6]
if _found[0]:
    _work = _new()


cdef class Key:
    """A secret prepared for verifying signatures, with the inner and outer HMAC-SHA1 states precomputed."""

    cdef bytes _text
    cdef void* _inner
    cdef void* _outer

    def __init__(self, str secret not None, *, bint direct=True):
        """If `direct` is false, use Python's `hmac` instead of calling OpenSSL."""
        self._text = secret.encode()
        if direct and _work != NULL:
            self._inner, self._outer = self._half(0x36), self._half(0x5C)

    def __dealloc__(self):
        if self._inner != NULL:
            _free(self._inner)
        if self._outer != NULL:
            _free(self._outer)

    cdef void* _half(self, int pad) except NULL:
        block = sha1(self._text, usedforsecurity=False).digest() if len(self._text) > BLOCK else self._text
        cdef bytes padded = bytes([byte ^ pad for byte in block.ljust(BLOCK, b"\0")])
        cdef void* context = _new()
        if context == NULL or not _begin(context, _sha1(), NULL):
            raise MemoryError
        if not _update(context, PyBytes_AS_STRING(padded), BLOCK):
            raise MemoryError
        return context

    cdef bytes _digest(self, Py_ssize_t size, const Value* body):
        """Return the HMAC of the first `size` bytes of `_written` followed by the body."""
        cdef uint8_t[DIGEST] digest
        if self._outer == NULL:
            return hmac.digest(self._text, _written[:size] + body.at[: body.size], "sha1")
        if (
            _copy(_work, self._inner)
            and _update(_work, _written, size)
            and _update(_work, body.at, body.size)
            and _final(_work, digest, NULL)
            and _copy(_work, self._outer)
            and _update(_work, digest, DIGEST)
            and _final(_work, digest, NULL)
        ):
            return digest[:DIGEST]
        raise MemoryError


def is_known(dict known not None, bytes frame not None):
    """Return whether the request is plain and signed with the `Key` that `known` has for its cache key.

    See `read_signed` for the cache key.
    """
    cdef Signed found
    cdef Key key
    cdef Py_ssize_t size
    if not _read(frame, &found):
        return False
    key = known.get(_requested(&found))
    size = _values(&found, _written) if key is not None else -1
    if size < 0:
        return False
    given = PyBytes_FromStringAndSize(<const char*>found.given.at, found.given.size)
    return hmac.compare_digest(b2a_base64(key._digest(size, &found.body), newline=False), given)
