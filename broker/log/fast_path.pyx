# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""The compiled send path: turns the frames of one read into records and responses, without an object per message.

A *plain* send is a single message (code 310) in the form that clients normally write: a compact JSON or binary header,
ASCII except for the properties, every field once and in its expected form, and no property that makes the message
special. A *run* of plain sends ends before any other frame. That frame is left to the regular decoders, which produce
the same response or report the error. `broker.log.sends` validates all sends, and a run must store and respond exactly
as that module does for a single send.

A run may instead consist of *special* sends: delayed, timed or half messages. The produce pipeline rewrites each of
them (`SendRun.specials`, `SendRun.divert`), and they are then packed and acknowledged like plain ones.

Every length is bounds-checked before it is used.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeUTF8
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from libc.stdint cimport int32_t, int64_t, uint32_t, uint64_t, uint8_t
from libc.string cimport memchr, memcmp, memcpy

from trimq.message._fast cimport _decimal, _put4, _put8, _u4, id_key
from trimq.wire._json cimport Value, equals, scan_name, scan_value, unescape

from zlib_ng.zlib_ng import crc32

from trimq.message.properties import MARKS, SPECIAL
from trimq.message.sysflag import MULTI_TAGS

cdef extern from "string.h" nogil:
    void* memmem(const void* haystack, size_t size, const void* needle, size_t length)

cdef enum:
    FIXED = 88              # size of a record up to and including the body length
    LEAST = 91              # size of a record with empty body, topic and properties
    MAGIC = 0xDAA320A7
    HOSTS_V6 = 0x30
    TOPIC_MAX = 127
    PROPERTIES_MAX = 32000  # below a record's limit, to leave space for an id and a stamp
    ID_DIGITS = 32
    OWN_ID = 42             # UNIQ_KEY, two separators, the id
    STAMP_MAX = 600
    WORDS_MAX = 32          # capacity of a table of property names
    ONEWAY = 2
    CODE = 310
    BINARY = 1              # the serialize type; 0 is JSON
    BINARY_FIXED = 21       # size of a binary header without a remark, up to its pairs

cdef struct Slice:
    const uint8_t* at
    Py_ssize_t size

cdef struct Text:           # a message's content, and the number of bytes added to its properties
    const uint8_t* body
    const uint8_t* properties
    const uint8_t* unique
    Py_ssize_t body_size
    Py_ssize_t properties_size
    Py_ssize_t unique_size
    Py_ssize_t added
    bint needs_id
    int32_t flag

cdef struct Send:
    Text text
    Py_ssize_t record_size
    int64_t born_ms
    int64_t queue_offset
    int64_t position
    uint64_t pid
    int64_t sequence
    int64_t floor
    int32_t epoch
    int32_t topic
    int32_t queue_id
    int32_t named_topic     # as sent by the client; diverting changes only the two above
    int32_t named_queue
    int32_t sys_flag
    int32_t reconsume_times
    int32_t opaque
    bint oneway
    bint numbered

cdef struct Fields:         # the fields of the header being parsed
    Slice topic
    Value properties
    uint32_t letters        # one bit for each of the fields a to n that was seen
    uint32_t sequenced      # the same for pid, pe, ps, pf


# -- values of fields -------------------------------------------------------------------------------------------------

cdef bint _number(const Value* value, int64_t least, int64_t most, int64_t* number) noexcept nogil:
    """Parse a decimal number of at most 18 digits. Return False unless it is valid and within the limits."""
    cdef const uint8_t* at = value.at
    cdef Py_ssize_t left = value.size
    cdef int64_t found = 0
    cdef bint negative = left > 0 and at[0] == 45
    if negative:
        at += 1
        left -= 1
    if not 1 <= left <= 18 or (at[0] == 48 and (left > 1 or negative)):
        return False
    while left:
        if not 48 <= at[0] <= 57:
            return False
        found = 10 * found + (at[0] - 48)
        at += 1
        left -= 1
    number[0] = -found if negative else found
    return least <= number[0] <= most


cdef bint _hex(const Value* value, uint64_t* number) noexcept nogil:
    cdef Py_ssize_t each
    cdef uint8_t c
    if not value.quoted or not 1 <= value.size <= 16:
        return False
    number[0] = 0
    for each in range(value.size):
        c = value.at[each]
        if 48 <= c <= 57:
            c -= 48
        elif 97 <= c <= 102:
            c -= 87
        elif 65 <= c <= 70:
            c -= 55
        else:
            return False
        number[0] = number[0] << 4 | c
    return True


cdef inline bint _boolean(const Value* value) noexcept nogil:
    return not value.escaped and (equals(value, b"false", 5) or equals(value, b"true", 4))


cdef Py_ssize_t _unescaped(const Value* value, uint8_t* to) noexcept nogil:
    """Write the unescaped text of a string to `to`. Return its size, or -1 for an invalid escape."""
    cdef uint8_t* end
    if not value.escaped:
        memcpy(to, value.at, value.size)
        return value.size
    end = unescape(value.at, value.at + value.size, to)
    return end - to if end != NULL else -1


cdef inline bint _is_ascii(const uint8_t* at, Py_ssize_t size) noexcept nogil:
    cdef uint8_t bits = 0
    cdef Py_ssize_t each
    for each in range(size):
        bits |= at[each]
    return bits < 128


cdef bint _is_utf8(const uint8_t* at, Py_ssize_t size) except -1:
    if not _is_ascii(at, size):
        try:
            PyUnicode_DecodeUTF8(<const char*>at, size, NULL)
        except UnicodeDecodeError:
            return False
    return True


cdef Py_ssize_t _point_to(tuple words, Slice* slices) except -1:
    """Point `slices` at `words` and return their number. The caller must keep `words` alive."""
    if len(words) > WORDS_MAX:
        raise ValueError("too many property names")
    for number, word in enumerate(words):
        slices[number].at, slices[number].size = <const uint8_t*>PyBytes_AS_STRING(word), PyBytes_GET_SIZE(word)
    return len(words)


cdef tuple _names = tuple([mark + b"\x01" for mark in MARKS])
cdef Slice[WORDS_MAX] _marks, _specials
cdef Py_ssize_t _marks_count = _point_to(_names, _marks), _specials_count = _point_to(SPECIAL, _specials)


cdef bint _marked(const uint8_t* raw, Py_ssize_t size) noexcept nogil:
    """Return whether the properties contain a broker's mark, which must be removed."""
    cdef const uint8_t* end = raw + size
    cdef const uint8_t* stop
    cdef Py_ssize_t each
    while raw < end:
        for each in range(_marks_count):
            if raw[0] == _marks[each].at[0] and end - raw >= _marks[each].size:
                if memcmp(raw, _marks[each].at, _marks[each].size) == 0:
                    return True
        stop = <const uint8_t*>memchr(raw, 2, end - raw)
        if stop == NULL:
            return False
        raw = stop + 1
    return False


cdef bint _special(const uint8_t* raw, Py_ssize_t size) noexcept nogil:
    """Return whether the properties may make this a special message."""
    cdef Py_ssize_t each
    for each in range(_specials_count):
        if memmem(raw, size, _specials[each].at, _specials[each].size) != NULL:
            return True
    return False


# -- messages and their records ---------------------------------------------------------------------------------------

cdef void _find_unique(Text* text, bint numbered, Py_ssize_t stamp_size) noexcept nogil:
    """Find UNIQ_KEY in the properties. The last non-empty value wins, as in `properties.get`.

    If there is none and the send is not numbered, the message needs a broker-assigned id.
    """
    cdef const uint8_t* raw = text.properties
    cdef const uint8_t* end = raw + text.properties_size
    cdef const uint8_t* stop
    text.unique_size = 0
    while raw < end:
        stop = <const uint8_t*>memchr(raw, 2, end - raw)
        if stop == NULL:
            stop = end
        if stop - raw > 9 and memcmp(raw, b"UNIQ_KEY\x01", 9) == 0:
            text.unique = raw + 9
            text.unique_size = stop - raw - 9
        raw = stop + 1
    text.needs_id = not numbered and not text.unique_size
    text.added = stamp_size + (OWN_ID if text.needs_id else 0)
    if text.added and text.properties_size and (end - 1)[0] != 2:
        text.added += 1


cdef struct Head:
    int64_t queue_offset
    int64_t position
    int64_t born_ms
    int64_t store_ms
    const uint8_t* born_host
    const uint8_t* store_host
    const uint8_t* topic
    Py_ssize_t topic_size
    const uint8_t* stamp
    Py_ssize_t stamp_size
    int32_t queue_id
    int32_t sys_flag
    int32_t reconsume_times


cdef bytes _record(const Text* text, const Head* head, own_id):
    """Pack a message as `trimq.message.record.pack_record` does. `own_id` is used if it needs an id."""
    cdef Py_ssize_t properties_size = text.properties_size + text.added
    cdef Py_ssize_t size = LEAST + head.topic_size + text.body_size + properties_size, digits = 0
    cdef bytes body = PyBytes_FromStringAndSize(<const char*>text.body, text.body_size)
    cdef bytes record = PyBytes_FromStringAndSize(NULL, size)
    cdef uint8_t* at = <uint8_t*>PyBytes_AS_STRING(record)
    cdef const char* own
    _put4(at, <uint32_t>size)
    _put4(at + 4, <uint32_t>MAGIC)
    _put4(at + 8, <uint32_t>crc32(body) & 0x7FFFFFFF)
    _put4(at + 12, <uint32_t>head.queue_id)
    _put4(at + 16, <uint32_t>text.flag)
    _put8(at + 20, <uint64_t>head.queue_offset)
    _put8(at + 28, <uint64_t>head.position)
    _put4(at + 36, <uint32_t>head.sys_flag & ~<uint32_t>HOSTS_V6)
    _put8(at + 40, <uint64_t>head.born_ms)
    memcpy(at + 48, head.born_host, 8)
    _put8(at + 56, <uint64_t>head.store_ms)
    memcpy(at + 64, head.store_host, 8)
    _put4(at + 72, <uint32_t>head.reconsume_times)
    _put8(at + 76, 0)
    _put4(at + 84, <uint32_t>text.body_size)
    at += FIXED
    memcpy(at, text.body, text.body_size)
    at += text.body_size
    at[0] = <uint8_t>head.topic_size
    memcpy(at + 1, head.topic, head.topic_size)
    at += 1 + head.topic_size
    at[0], at[1] = properties_size >> 8, properties_size & 0xFF
    at += 2
    memcpy(at, text.properties, text.properties_size)
    at += text.properties_size
    if text.added > head.stamp_size + (OWN_ID if text.needs_id else 0):
        at[0] = 2
        at += 1
    if text.needs_id:
        own = PyUnicode_AsUTF8AndSize(own_id, &digits)
        if digits != ID_DIGITS:
            raise ValueError("a unique id must have 32 digits")
        memcpy(at, b"UNIQ_KEY\x01", 9)
        memcpy(at + 9, own, ID_DIGITS)
        at[9 + ID_DIGITS] = 2
        at += OWN_ID
    memcpy(at, head.stamp, head.stamp_size)
    return record


cdef int _begin(Head* head, bytes born_host, int64_t store_ms, bytes store_host, bytes stamp) except -1:
    """Set the fields that all records of one call share. `head` borrows pointers to the hosts and the stamp."""
    if PyBytes_GET_SIZE(born_host) != 8 or PyBytes_GET_SIZE(store_host) != 8:
        raise ValueError("the hosts of a plain send must be 8 bytes long")
    head.born_host = <const uint8_t*>PyBytes_AS_STRING(born_host)
    head.store_host = <const uint8_t*>PyBytes_AS_STRING(store_host)
    head.store_ms = store_ms
    head.stamp, head.stamp_size = <const uint8_t*>PyBytes_AS_STRING(stamp), PyBytes_GET_SIZE(stamp)
    return 0


cdef Py_ssize_t _stamp_size(bytes stamp) except -1:
    if PyBytes_GET_SIZE(stamp) > STAMP_MAX:
        raise ValueError("the stamp of a plain send must be at most 600 bytes long")
    return PyBytes_GET_SIZE(stamp)


cdef int _at_topic(Head* head, bytes topic) except -1:
    """Set the topic of the following records. `head` borrows a pointer to it."""
    if PyBytes_GET_SIZE(topic) > TOPIC_MAX:
        raise ValueError("the topic of a plain send must be at most 127 bytes long")
    head.topic, head.topic_size = <const uint8_t*>PyBytes_AS_STRING(topic), PyBytes_GET_SIZE(topic)
    return 0


cdef enum:
    I32_LEAST = -0x7FFFFFFF - 1
    I32_MOST = 0x7FFFFFFF

cdef int64_t _I64_MOST = 0x7FFFFFFFFFFFFFFF


# -- headers ----------------------------------------------------------------------------------------------------------

cdef inline bint _is_properties(const Value* name) noexcept nogil:
    return name.size == 1 and name.at[0] == 105  # i


cdef bint _field(const Value* name, const Value* value, Send* send, Fields* fields) noexcept nogil:
    """Parse one ext field. Return False if it is not plain."""
    cdef int64_t number = 0
    cdef uint32_t bit
    cdef uint8_t letter
    if name.size == 1 and 97 <= name.at[0] <= 110:
        letter = name.at[0]
        bit = <uint32_t>1 << (letter - 97)
        if fields.letters & bit:
            return False
        fields.letters |= bit
        if letter == 105:  # i
            fields.properties = value[0]
            return value.quoted
        if value.escaped or not value.size:
            return False
        if letter == 98:  # b
            fields.topic.at, fields.topic.size = value.at, value.size
            return value.quoted and value.size <= TOPIC_MAX
        if letter == 97 or letter == 99 or letter == 110:  # a, c, n
            return value.quoted
        if letter == 107:  # k
            return _boolean(value)
        if letter == 109:  # m
            return equals(value, b"false", 5)
        if letter == 103:  # g
            return _number(value, -_I64_MOST, _I64_MOST, &send.born_ms)
        if not _number(value, I32_LEAST, I32_MOST, &number):
            return False
        if letter == 101:  # e
            send.queue_id = <int32_t>number
        elif letter == 102:  # f
            send.sys_flag = <int32_t>number
        elif letter == 104:  # h
            send.text.flag = <int32_t>number
        elif letter == 106:  # j
            send.reconsume_times = <int32_t>number
        return True
    if value.escaped:
        return False
    if equals(name, b"pid", 3):
        bit = 1
        if not _hex(value, &send.pid):
            return False
    elif name.size == 2 and name.at[0] == 112:  # pe, ps, pf
        if not _number(value, 0, _I64_MOST, &number):
            return False
        if name.at[1] == 101 and number <= I32_MOST:
            bit, send.epoch = 2, <int32_t>number
        elif name.at[1] == 115:
            bit, send.sequence = 4, number
        elif name.at[1] == 102:
            bit, send.floor = 8, number
        else:
            return False
    elif equals(name, b"again", 5) or equals(name, b"fwd", 3) or equals(name, b"fwdFrom", 7):
        return False
    else:  # an unused field, accepted if it is well-formed
        return value.quoted or _boolean(value) or _number(value, -_I64_MOST, _I64_MOST, &number)
    if fields.sequenced & bit:
        return False
    fields.sequenced |= bit
    return True


cdef bint _complete(Send* send, const Fields* fields) noexcept nogil:
    """Return whether a, b, e, f and g are present, and either all sequence fields or none."""
    send.numbered = fields.sequenced == 15
    if fields.letters & 0b1110011 != 0b1110011:
        return False
    return send.floor <= send.sequence if send.numbered else not fields.sequenced


cdef bint _binary_header(const uint8_t* at, const uint8_t* end, Send* send, Fields* fields) noexcept nogil:
    """Parse a binary header (`trimq.wire.header_binary`). Return False unless it is that of a plain send."""
    cdef Value name, value
    cdef uint32_t flag
    if end - at < BINARY_FIXED or (<int>at[0] << 8 | at[1]) != CODE:
        return False
    flag = _u4(at + 9)
    if flag & ~<uint32_t>ONEWAY or _u4(at + 13) or <Py_ssize_t>_u4(at + 17) != end - at - BINARY_FIXED:
        return False
    send.opaque, send.oneway = <int32_t>_u4(at + 5), flag == ONEWAY
    value.quoted, value.escaped = True, False
    at += BINARY_FIXED
    while at < end:
        if end - at < 6:
            return False
        name.at, name.size = at + 2, <Py_ssize_t>at[0] << 8 | at[1]
        if end - at - 6 < name.size:
            return False
        at += 6 + name.size
        value.at, value.size = at, _u4(at - 4)
        if not 0 <= value.size <= end - at:
            return False
        at += value.size
        if not value.size:  # an empty value is treated as a missing pair
            continue
        if not _is_ascii(name.at, name.size) or not (_is_properties(&name) or _is_ascii(value.at, value.size)):
            return False
        if equals(&name, b"topic", 5) or not _field(&name, &value, send, fields):  # "topic" selects the long names
            return False
    return True


cdef const uint8_t* _json_fields(const uint8_t* at, const uint8_t* end, Send* send, Fields* fields) noexcept nogil:
    """Parse the ext fields from the opening brace. Return a pointer past them, or NULL if they are not plain."""
    cdef Value name, value
    if at == end or at[0] != 123:
        return NULL
    while True:
        at = scan_name(at + 1, end, &name, ascii_only=True)
        if at == NULL:
            return NULL
        at = scan_value(at, end, &value, ascii_only=not _is_properties(&name))
        if at == NULL or at == end or not _field(&name, &value, send, fields):
            return NULL
        if at[0] == 125:
            return at + 1
        if at[0] != 44:
            return NULL


cdef bint _json_header(const uint8_t* at, const uint8_t* end, Send* send, Fields* fields) noexcept nogil:
    """Parse a JSON header. Return False unless it is that of a plain send."""
    cdef Value name, value
    cdef int64_t number = 0
    cdef uint32_t seen = 0
    if at == end or at[0] != 123:
        return False
    at += 1
    while True:
        at = scan_name(at, end, &name, ascii_only=True)
        if at == NULL:
            return False
        if equals(&name, b"extFields", 9):
            if seen & 1:
                return False
            seen |= 1
            at = _json_fields(at, end, send, fields)
            if at == NULL:
                return False
        else:
            at = scan_value(at, end, &value, ascii_only=True)
            if at == NULL or value.escaped:
                return False
            if equals(&name, b"code", 4):
                if seen & 2 or value.quoted or not _number(&value, CODE, CODE, &number):
                    return False
                seen |= 2
            elif equals(&name, b"opaque", 6):
                if seen & 4 or value.quoted or not _number(&value, I32_LEAST, I32_MOST, &number):
                    return False
                seen |= 4
                send.opaque = <int32_t>number
            elif equals(&name, b"flag", 4):
                if seen & 8 or value.quoted or not _number(&value, 0, ONEWAY, &number) or number == 1:
                    return False
                seen |= 8
                send.oneway = number == ONEWAY
            elif equals(&name, b"version", 7):
                if seen & 16 or value.quoted or not _number(&value, I32_LEAST, I32_MOST, &number):
                    return False
                seen |= 16
            elif equals(&name, b"language", 8) or equals(&name, b"serializeTypeCurrentRPC", 23):
                if not value.quoted:
                    return False
            else:
                return False
        if at == end:
            return False
        if at[0] == 125:
            break
        if at[0] != 44:
            return False
        at += 1
    return at + 1 == end and seen & 7 == 7


cdef object _key_of(const Text* text, bytes topic, int32_t reconsume_times, fallback_key):
    cdef bytes unique = PyBytes_FromStringAndSize(<const char*>text.unique, text.unique_size)
    cdef uint64_t key = 0
    if id_key(topic, unique, reconsume_times, &key):
        return key
    return fallback_key(topic, unique, reconsume_times)


# -- the run ----------------------------------------------------------------------------------------------------------

cdef class SendRun:
    """The plain sends at the start of a list of frames.

    All sends of a run have the same header format, and agree in whether they are numbered, oneway and special.
    """

    cdef list _frames
    cdef Send* _sends
    cdef uint8_t* _texts
    cdef readonly list topics
    cdef readonly Py_ssize_t count
    cdef readonly bint numbered
    cdef readonly int serialize
    cdef readonly bint special
    cdef list _diverted     # keeps the new properties alive
    cdef list _fields       # extra fields of each response
    cdef bint _oneway
    cdef bytes _stamp

    def __cinit__(self, frames, Py_ssize_t first, Py_ssize_t most, Py_ssize_t body_max, bytes stamp=b""):
        """Parse up to `most` frames, starting at index `first`. Frames do not include their length prefix.

        Bodies may have at most `body_max` bytes. `stamp` holds the properties that are added to every record.
        """
        cdef Py_ssize_t number, capacity = 0, limit
        cdef uint8_t* text
        _stamp_size(stamp)
        self._stamp = stamp
        self._frames = list(frames[first : first + most])  # keeps the frames alive
        self.topics = []
        self.count = 0
        self.numbered = False
        self._sends = NULL
        self._texts = NULL
        limit = len(self._frames)
        if not limit:
            return
        for number in range(limit):
            capacity += max(0, _header_size(self._frames[number]))
        self._sends = <Send*>PyMem_Malloc(limit * sizeof(Send))
        self._texts = <uint8_t*>PyMem_Malloc(capacity + 1)
        if self._sends == NULL or self._texts == NULL:
            raise MemoryError
        text = self._texts
        for number in range(limit):
            text = self._read(self._frames[number], text, body_max)
            if text == NULL:
                return
            self.count += 1

    def __dealloc__(self):
        PyMem_Free(self._sends)
        PyMem_Free(self._texts)

    cdef uint8_t* _read(self, bytes frame, uint8_t* text, Py_ssize_t body_max) except? NULL:
        """Parse one frame, writing its properties to `text`. Return a pointer past them, or NULL if it is not plain."""
        cdef Send* send = &self._sends[self.count]
        cdef const uint8_t* data = <const uint8_t*>PyBytes_AS_STRING(frame)
        cdef Py_ssize_t size = PyBytes_GET_SIZE(frame), header = _header_size(frame)
        cdef Fields fields
        cdef Py_ssize_t taken
        cdef bint plain, special
        if header <= 0:
            return NULL
        fields.properties.at, fields.properties.size, fields.properties.escaped = data, 0, False
        fields.letters = fields.sequenced = 0
        send.queue_id = send.sys_flag = send.text.flag = send.reconsume_times = 0
        send.oneway = False
        if data[0] == BINARY:
            plain = _binary_header(data + 4, data + 4 + header, send, &fields)
        else:
            plain = _json_header(data + 4, data + 4 + header, send, &fields)
        if not plain or not _complete(send, &fields):
            return NULL
        send.text.body, send.text.body_size = data + 4 + header, size - 4 - header
        if send.text.body_size > body_max:
            return NULL
        taken = _unescaped(&fields.properties, text)
        if not 0 <= taken <= PROPERTIES_MAX or _marked(text, taken) or not _is_utf8(text, taken):
            return NULL
        special = _special(text, taken)
        if self.count and special != self.special:
            return NULL
        send.text.properties, send.text.properties_size = text, taken
        _find_unique(&send.text, send.numbered, PyBytes_GET_SIZE(self._stamp))
        if self.count and (send.numbered != self.numbered or send.oneway != self._oneway or data[0] != self.serialize):
            return NULL
        self.numbered, self._oneway, self.serialize = send.numbered, send.oneway, data[0]
        self.special = special
        send.topic = send.named_topic = self._topic(&fields.topic)
        send.named_queue = send.queue_id
        send.record_size = LEAST + fields.topic.size + send.text.body_size + taken + send.text.added
        return text + taken

    cdef int32_t _topic(self, Slice* topic) except -1:
        """Return the index of a topic in `topics`, adding it if needed. Adjacent sends usually share one."""
        cdef Py_ssize_t number = len(self.topics)
        cdef bytes known
        while number:
            number -= 1
            known = self.topics[number]
            if PyBytes_GET_SIZE(known) == topic.size and memcmp(PyBytes_AS_STRING(known), topic.at, topic.size) == 0:
                return <int32_t>number
            if len(self.topics) - number > 4:  # search only the newest; a topic may be listed twice
                break
        self.topics.append(PyBytes_FromStringAndSize(<const char*>topic.at, topic.size))
        return <int32_t>len(self.topics) - 1

    def end_at_queues(self, list write_queues):
        """End the run before the first send to a nonexistent queue. `write_queues` has one count per topic."""
        cdef Py_ssize_t number
        cdef Send* send
        for number in range(self.count):
            send = &self._sends[number]
            if not 0 <= send.queue_id < <int64_t>write_queues[send.topic]:
                self.count = number
                return

    def specials(self):
        """Return the topic, queue id, properties, flags and reconsume count of each send."""
        cdef Py_ssize_t number
        cdef list found = []
        cdef Send* send
        for number in range(self.count):
            send = &self._sends[number]
            raw = PyBytes_FromStringAndSize(<const char*>send.text.properties, send.text.properties_size)
            found.append((self.topics[send.topic], send.queue_id, raw, send.sys_flag, send.reconsume_times))
        return found

    def divert(self, list messages, list fields):
        """Replace topic, queue id, properties and flags of the first sends with those of `messages`, and end the run
        there.

        `fields` holds the encoded extra response fields for each message. This method may be called only once.
        """
        self._check(0, len(messages))
        if self._diverted is not None or len(fields) != len(messages):
            raise ValueError("a run can be diverted only once, and needs response fields for each message")
        cdef Py_ssize_t number
        cdef Send* send
        cdef Slice name
        cdef bytes topic, raw
        self._diverted, self._fields, self.count = [], list(fields), 0
        for number in range(len(messages)):
            message, send = messages[number], &self._sends[number]
            topic, raw = bytes(message.topic), bytes(message.properties)
            if PyBytes_GET_SIZE(topic) > TOPIC_MAX or PyBytes_GET_SIZE(raw) > PROPERTIES_MAX:
                return
            self._diverted.append(raw)
            send.text.properties = <const uint8_t*>PyBytes_AS_STRING(raw)
            send.text.properties_size = PyBytes_GET_SIZE(raw)
            _find_unique(&send.text, send.numbered, PyBytes_GET_SIZE(self._stamp))
            name.at, name.size = <const uint8_t*>PyBytes_AS_STRING(topic), PyBytes_GET_SIZE(topic)
            send.topic, send.queue_id, send.sys_flag = self._topic(&name), message.queue_id, message.sys_flag
            send.record_size = LEAST + name.size + send.text.body_size + send.text.properties_size + send.text.added
            self.count += 1

    def keys(self, fallback_key):
        """Return the id key of each send, or None if it has no unique id. `fallback_key` handles long ids."""
        cdef list found = [None] * self.count
        cdef Py_ssize_t number
        cdef Send* send
        for number in range(self.count):
            send = &self._sends[number]
            if send.text.unique_size:
                found[number] = _key_of(&send.text, self.topics[send.topic], send.reconsume_times, fallback_key)
        return found

    def sequences(self):
        """Return the producer id, epoch, sequence and floor of each send, or an empty list if they are not numbered."""
        cdef Py_ssize_t number
        cdef list found = []
        cdef Send* send
        if self.numbered:
            for number in range(self.count):
                send = &self._sends[number]
                found.append((send.pid, send.epoch, send.sequence, send.floor))
        return found

    def without_id(self, Py_ssize_t first, Py_ssize_t end):
        """Return the number of sends in this range that need a broker-assigned id."""
        self._check(first, end)
        cdef Py_ssize_t number, count = 0
        for number in range(first, end):
            count += self._sends[number].text.needs_id
        return count

    def bytes_wanted(self, Py_ssize_t number, Py_ssize_t beside):
        """Return the size of one send's topic, body and properties, plus the overhead `beside`."""
        self._check(number, number + 1)
        return self._sends[number].record_size - LEAST + beside

    def fitting(self, Py_ssize_t first, Py_ssize_t cost, Py_ssize_t limit, Py_ssize_t records, Py_ssize_t beside,
                Py_ssize_t run_bytes):
        """Return the end index of the sends from `first` that fit in a batch with this `cost` and `limit`.

        At most `records` sends fit. `beside` is an upper bound on a record's size without topic, body and properties.
        `run_bytes` is the size of a producer run. Space for one is required even if the sends are not numbered.
        """
        self._check(first, first)
        cdef Py_ssize_t number = first, size
        while number < self.count and number - first < records:
            size = self._sends[number].record_size
            if cost + size - LEAST + beside + run_bytes > limit:
                break
            cost += size + (run_bytes if self.numbered else 0)
            number += 1
        return number

    def pack(self, Py_ssize_t first, Py_ssize_t end, list tids, list multi_tags, list ids, list born_hosts,
             int64_t position, dict ends, next_offset, int64_t store_ms, bytes store_host):
        """Pack these sends consecutively from `position`. Return the records and each one's (queue id, offset,
        position).

        `tids` and `multi_tags` give each topic's id and whether its messages may have several tags. `ids` are for the
        sends that have none. `born_hosts` has one item for each send of the run. `ends` maps a queue key to its next
        offset and is updated here. `next_offset` is called for the keys that it lacks.
        """
        self._check(first, end)
        if len(born_hosts) < end:
            raise ValueError("born_hosts must have an item for each send")
        cdef list made = [None] * (end - first), places = [None] * (end - first)
        cdef Py_ssize_t number, taken = 0
        cdef int32_t multi = MULTI_TAGS
        cdef Send* send
        cdef Head head
        cdef bytes record
        for number in range(first, end):
            born_host = born_hosts[number]
            _begin(&head, born_host, store_ms, store_host, self._stamp)
            send = &self._sends[number]
            key = <int64_t>tids[send.topic] << 16 | send.queue_id
            offset = ends.get(key)
            if offset is None:
                offset = next_offset(key)
            ends[key] = offset + 1
            send.queue_offset, send.position = offset, position
            _at_topic(&head, self.topics[send.topic])
            head.queue_id, head.queue_offset, head.position = send.queue_id, send.queue_offset, position
            head.born_ms, head.reconsume_times = send.born_ms, send.reconsume_times
            head.sys_flag = send.sys_flag & ~multi
            if multi_tags[send.topic]:
                head.sys_flag |= multi
            if send.text.needs_id:
                record = _record(&send.text, &head, ids[taken])
                taken += 1
            else:
                record = _record(&send.text, &head, None)
            made[number - first] = record
            places[number - first] = (send.queue_id, offset, position)
            position += PyBytes_GET_SIZE(record)
        return made, places

    def responses(self, Py_ssize_t first, Py_ssize_t end, bytes before_id, bytes before_queue, bytes before_offset,
                bytes before_opaque, bytes after):
        """Return the success response frames of packed sends, and their opaques. Oneway sends get none.

        The five byte strings are the constant parts of the header (`trimq.wire.responses.send_response_parts`).
        """
        self._check(first, end)
        cdef Py_ssize_t most = (
            8 + PyBytes_GET_SIZE(before_id) + PyBytes_GET_SIZE(before_queue) + PyBytes_GET_SIZE(before_offset)
            + PyBytes_GET_SIZE(before_opaque) + PyBytes_GET_SIZE(after) + 64
        )
        cdef bytes fields = b""
        cdef Py_ssize_t capacity = most * (end - first) + 1
        if self._fields is not None:
            for fields in self._fields[first:end]:
                capacity += len(fields)
        cdef uint8_t* frames = <uint8_t*>PyMem_Malloc(capacity)
        if frames == NULL:
            raise MemoryError
        cdef uint8_t* to = frames
        cdef uint8_t* begin
        cdef list opaques = []
        cdef Send* send
        cdef Py_ssize_t number
        try:
            for number in range(first, end):
                send = &self._sends[number]
                if send.oneway:
                    continue
                if self._fields is not None:
                    fields = self._fields[number]
                begin = to
                to = _add_hex(_add(begin + 8, before_id), send.position)
                if self.serialize == BINARY:
                    to = _add_sized(_add(to, before_queue), send.named_queue)
                    to = _add_sized(_add(to, before_offset), send.queue_offset)
                    to = _add(_add(to, fields), after)
                    _put4(begin + 8 + 5, <uint32_t>send.opaque)
                    _put4(begin + 8 + 17, <uint32_t>(to - begin - 8 - BINARY_FIXED))
                else:
                    to = _decimal(_add(to, before_queue), send.named_queue)
                    to = _decimal(_add(to, before_offset), send.queue_offset)
                    to[0] = 34  # the closing quote
                    to = _decimal(_add(_add(to + 1, fields), before_opaque), send.opaque)
                    to = _add(to, after)
                _put4(begin, <uint32_t>(to - begin - 4))
                _put4(begin + 4, <uint32_t>(self.serialize << 24 | (to - begin - 8)))
                opaques.append(send.opaque)
            return PyBytes_FromStringAndSize(<const char*>frames, to - frames), opaques
        finally:
            PyMem_Free(frames)

    def by_topic(self, Py_ssize_t end):
        """Return (topic, count, body bytes) for the sends before `end`, combining adjacent sends to one topic."""
        self._check(0, end)
        cdef Py_ssize_t number, first = 0, size = 0
        cdef list found = []
        for number in range(end):
            size += self._sends[number].text.body_size
            if number + 1 == end or self._sends[number + 1].named_topic != self._sends[number].named_topic:
                found.append((self.topics[self._sends[number].named_topic], number + 1 - first, size))
                first, size = number + 1, 0
        return found

    cdef int _check(self, Py_ssize_t first, Py_ssize_t end) except -1:
        if not 0 <= first <= end <= self.count:
            raise IndexError("range is outside this run")
        return 0


cdef inline uint8_t* _add(uint8_t* to, bytes text) noexcept:
    memcpy(to, PyBytes_AS_STRING(text), PyBytes_GET_SIZE(text))
    return to + PyBytes_GET_SIZE(text)


cdef inline uint8_t* _add_sized(uint8_t* to, int64_t value) noexcept:
    """Write a number as the value of a binary pair."""
    cdef uint8_t* end = _decimal(to + 4, value)
    _put4(to, <uint32_t>(end - to - 4))
    return end


cdef inline uint8_t* _add_hex(uint8_t* to, uint64_t value) noexcept:
    cdef const char* digits = b"0123456789ABCDEF"
    cdef int at
    for at in range(16):
        to[at] = digits[value >> 60 - 4 * at & 15]
    return to + 16


cdef Py_ssize_t _header_size(bytes frame) except -2:
    """Return the header size of a frame, or -1 unless it is a JSON or binary header with a valid length."""
    cdef const uint8_t* data = <const uint8_t*>PyBytes_AS_STRING(frame)
    cdef uint32_t word
    if PyBytes_GET_SIZE(frame) < 4 or data[0] > BINARY:
        return -1
    word = _u4(data) & 0xFFFFFF
    if word > 0x10000 or <Py_ssize_t>word > PyBytes_GET_SIZE(frame) - 4:
        return -1
    return word


# -- a batch ----------------------------------------------------------------------------------------------------------

cdef enum:
    ELEMENT = 22            # size of an element without body and properties
    ELEMENT_FIXED = 20      # up to and including the body length


cdef class RecordBatch:
    """The elements of a batch's body (`trimq.message.batch`). Empty unless all of them are plain."""

    cdef readonly bytes raw
    cdef Text* _texts
    cdef Py_ssize_t _count
    cdef readonly Py_ssize_t without_id
    cdef readonly Py_ssize_t text_bytes
    cdef bytes _stamp

    def __cinit__(self, bytes raw, bint numbered, bytes stamp=b""):
        """Parse a batch. Elements of a `numbered` send need no id. `stamp` holds properties added to every record."""
        cdef const uint8_t* data = <const uint8_t*>PyBytes_AS_STRING(raw)
        cdef Py_ssize_t total = PyBytes_GET_SIZE(raw), at = 0, count = 0, end, properties_at, properties_size
        cdef uint32_t size, body_size
        cdef Text* text
        cdef Py_ssize_t stamp_size = _stamp_size(stamp)
        self.raw, self._stamp = raw, stamp  # keeps them alive
        self._count = self.without_id = self.text_bytes = 0
        self._texts = <Text*>PyMem_Malloc((total // ELEMENT + 1) * sizeof(Text))
        if self._texts == NULL:
            raise MemoryError
        while at < total:
            if total - at < ELEMENT:
                return
            size, body_size = _u4(data + at), _u4(data + at + 16)
            end = at + <Py_ssize_t>size
            properties_at = at + ELEMENT_FIXED + <Py_ssize_t>body_size + 2
            if end > total or properties_at > end:
                return
            properties_size = <Py_ssize_t>data[properties_at - 2] << 8 | data[properties_at - 1]
            if properties_at + properties_size != end or properties_size > PROPERTIES_MAX:
                return
            text = &self._texts[count]
            text.flag = <int32_t>_u4(data + at + 12)
            text.body, text.body_size = data + at + ELEMENT_FIXED, <Py_ssize_t>body_size
            text.properties, text.properties_size = data + properties_at, properties_size
            if _special(text.properties, properties_size) or _marked(text.properties, properties_size):
                return
            _find_unique(text, numbered, stamp_size)
            self.without_id += text.needs_id
            self.text_bytes += text.body_size + properties_size + text.added
            count += 1
            at = end
        self._count = count

    def __dealloc__(self):
        PyMem_Free(self._texts)

    def __len__(self):
        return self._count

    def keys(self, bytes topic, int32_t reconsume_times, fallback_key):
        """Return the id key of each element, or None if it has no unique id."""
        cdef list found = [None] * self._count
        cdef Py_ssize_t number
        for number in range(self._count):
            if self._texts[number].unique_size:
                found[number] = _key_of(&self._texts[number], topic, reconsume_times, fallback_key)
        return found

    def records(self, list ids, bytes topic, int32_t queue_id, int64_t queue_offset, int64_t position,
                int32_t sys_flag, int64_t born_ms, bytes born_host, int64_t store_ms, bytes store_host,
                int32_t reconsume_times):
        """Return (records, positions), consecutive in the queue and the log. `ids` are for elements that have none."""
        cdef list made = [None] * self._count, positions = [None] * self._count
        cdef Py_ssize_t number, taken = 0
        cdef bytes record
        cdef Head head
        _begin(&head, born_host, store_ms, store_host, self._stamp)
        _at_topic(&head, topic)
        head.born_ms, head.reconsume_times = born_ms, reconsume_times
        head.queue_id, head.queue_offset, head.position, head.sys_flag = queue_id, queue_offset, position, sys_flag
        for number in range(self._count):
            if self._texts[number].needs_id:
                record = _record(&self._texts[number], &head, ids[taken])
                taken += 1
            else:
                record = _record(&self._texts[number], &head, None)
            made[number] = record
            positions[number] = head.position
            head.position += PyBytes_GET_SIZE(record)
            head.queue_offset += 1
        return made, positions
