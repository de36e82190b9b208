# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""Compiled versions of the hottest loops over records. Each must match its pure Python fallback exactly.

`walk` extracts the data that dispatch needs from an entry (`broker.store.dispatch`). `IdTable` stores the id window
(`broker.metadata.id_window`). `sorted_hashes` and `sorted_entries` sort the key index (`broker.store.key_index`).
`split_frames` is the fast path of `trimq.wire.frame`, and the property functions replace those of
`trimq.message.properties`. Every length is bounds-checked before use.
"""

from cpython cimport array
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport int32_t, int64_t, uint32_t, uint64_t, uint8_t
from libc.stdlib cimport qsort
from libc.string cimport memchr, memcmp, memcpy, memset

import array

cdef extern from * nogil:
    void __builtin_prefetch(const void* at)

cdef enum:
    FIXED = 88          # up to and including the body length
    LEAST = 91          # no body, topic or properties
    MAGIC = 0xDAA320A7
    HOSTS_V6 = 0x30

cdef array.array _i32 = array.array("i")
cdef array.array _u32 = array.array("I")
cdef array.array _i64 = array.array("q")
cdef array.array _u64 = array.array("Q")

cdef uint32_t[8][256] _crc     # _crc[n][b] is the CRC of byte b followed by n zero bytes


cdef void _make_crc() noexcept nogil:
    cdef uint32_t at, value
    cdef int zeros, bit
    for at in range(256):
        value = at
        for zeros in range(8):
            for bit in range(8):
                value = value >> 1 ^ <uint32_t>0xEDB88320 if value & 1 else value >> 1
            _crc[zeros][at] = value


_make_crc()


cdef inline uint32_t _crc32(const uint8_t* data, Py_ssize_t size, uint32_t seed) noexcept nogil:
    """Compute a CRC-32 eight bytes at a time ("slicing by 8"), then byte by byte for the rest."""
    cdef uint32_t value = ~seed
    cdef uint64_t carried
    cdef Py_ssize_t at
    while size >= 8:
        carried, value = value, 0
        for at in range(8):
            value ^= _crc[7 - at][(carried >> 8 * at ^ data[at]) & 0xFF]
        data += 8
        size -= 8
    for at in range(size):
        value = (value >> 8) ^ _crc[0][(value ^ data[at]) & 0xFF]
    return ~value


cdef inline uint64_t _u8(const uint8_t* at) noexcept nogil:
    return <uint64_t>_u4(at) << 32 | _u4(at + 4)


cdef struct Slice:
    const uint8_t* at
    Py_ssize_t size


cdef void _values(const uint8_t* raw, Py_ssize_t size, Slice* tag, Slice* unique, Slice* keys) noexcept nogil:
    """Find TAGS, UNIQ_KEY and KEYS in a property string. The last non-empty value wins, as in `index_values`."""
    cdef const uint8_t* end = raw + size
    cdef const uint8_t* stop
    cdef const uint8_t* value
    cdef Py_ssize_t name
    cdef Slice* wanted
    tag.size = unique.size = keys.size = 0
    while raw < end:
        stop = <const uint8_t*>memchr(raw, 2, end - raw)
        if stop == NULL:
            stop = end
        value = <const uint8_t*>memchr(raw, 1, stop - raw)
        if value != NULL:
            name = value - raw
            wanted = NULL
            if name == 4:
                if memcmp(raw, b"TAGS", 4) == 0:
                    wanted = tag
                elif memcmp(raw, b"KEYS", 4) == 0:
                    wanted = keys
            elif name == 8 and memcmp(raw, b"UNIQ_KEY", 8) == 0:
                wanted = unique
            if wanted != NULL and stop - value > 1:
                wanted.at = value + 1
                wanted.size = stop - value - 1
        raw = stop + 1


cdef inline const uint8_t* _item_end(const uint8_t* at, const uint8_t* end) noexcept nogil:
    cdef const uint8_t* stop = <const uint8_t*>memchr(at, 2, end - at)
    return end if stop == NULL else stop


cdef inline bint _is_named(const uint8_t* at, const uint8_t* stop, const char* name, Py_ssize_t size) noexcept nogil:
    return stop - at > size and at[size] == 1 and memcmp(at, name, size) == 0


cdef Slice _value(const uint8_t* at, Py_ssize_t size, const char* name, Py_ssize_t name_size) noexcept nogil:
    """Return the last non-empty value of a property, or a slice of size 0 if there is none."""
    cdef const uint8_t* end = at + size
    cdef const uint8_t* stop
    cdef Slice found
    found.at, found.size = NULL, 0
    while at < end:
        stop = _item_end(at, end)
        if stop - at > name_size + 1 and _is_named(at, stop, name, name_size):
            found.at, found.size = at + name_size + 1, stop - at - name_size - 1
        at = stop + 1
    return found


cdef int64_t _due_time(const uint8_t* raw, Py_ssize_t size) noexcept nogil:
    """Return a timer message's due time. Must match `broker.store.key_index.due_time`."""
    cdef Slice text = _value(raw, size, b"TIMER_OUT_MS", 12)
    cdef int64_t due = 0
    cdef Py_ssize_t at
    if text.size > 18:
        return 0
    for at in range(text.size):
        if not 48 <= text.at[at] <= 57:
            return 0
        due = due * 10 + text.at[at] - 48
    return due


cdef inline bytes _as_bytes(raw):
    return <bytes>raw if type(raw) is bytes else bytes(memoryview(raw))


def get_property(raw, bytes name not None):
    """Return the raw value of one property, or None."""
    cdef bytes data = _as_bytes(raw)
    cdef Slice found = _value(<const uint8_t*>PyBytes_AS_STRING(data), len(data), PyBytes_AS_STRING(name), len(name))
    return PyBytes_FromStringAndSize(<const char*>found.at, found.size) if found.size else None


cdef bint _is_any(const uint8_t* at, const uint8_t* stop, tuple names) except -1:
    cdef bytes name
    for name in names:
        if _is_named(at, stop, name, len(name)):
            return True
    return False


def without_properties(raw, *names):
    """Return the property string without the named properties. The others are unchanged."""
    return _without(raw, names)


def updated_properties(raw, values):
    """Return the property string with the given properties set. The others are unchanged."""
    cdef bytes kept = _as_bytes(_without(raw, tuple(values)))
    cdef list parts = [kept]
    if values and kept and not kept.endswith(b"\x02"):
        parts.append(b"\x02")
    for name, value in values.items():
        parts += (name, b"\x01", value, b"\x02")
    return b"".join(parts)


cdef object _without(raw, tuple names):
    cdef bytes data = _as_bytes(raw), kept
    cdef const uint8_t* begin = <const uint8_t*>PyBytes_AS_STRING(data)
    cdef const uint8_t* end = begin + len(data)
    cdef const uint8_t* at = begin
    cdef const uint8_t* stop
    cdef Py_ssize_t size = 0
    cdef bint found = False
    while at < end:
        stop = _item_end(at, end)
        if _is_any(at, stop, names):
            found = True
        elif stop > at:
            size += stop - at + 1
        at = stop + 1
    if not found:
        return raw
    kept = PyBytes_FromStringAndSize(NULL, size)
    cdef char* to = PyBytes_AS_STRING(kept)
    at = begin
    while at < end:
        stop = _item_end(at, end)
        if stop > at and not _is_any(at, stop, names):
            memcpy(to, at, stop - at)
            to[stop - at] = 2
            to += stop - at + 1
        at = stop + 1
    return kept


def parse_properties(raw):
    """Parse all properties into a dict. Invalid UTF-8 becomes replacement characters."""
    cdef bint text = isinstance(raw, str)
    cdef bytes data = raw.encode("utf-8", "surrogatepass") if text else _as_bytes(raw)
    cdef const char* errors = b"replace"
    cdef const uint8_t* at = <const uint8_t*>PyBytes_AS_STRING(data)
    cdef const uint8_t* end = at + len(data)
    cdef const uint8_t* stop
    cdef const uint8_t* mark
    cdef dict pairs = {}
    if text:
        errors = b"surrogatepass"
    while at < end:
        stop = _item_end(at, end)
        mark = <const uint8_t*>memchr(at, 1, stop - at)
        if mark != NULL and at < mark < stop - 1:
            name = PyUnicode_DecodeUTF8(<char*>at, mark - at, <char*>errors)
            pairs[name] = PyUnicode_DecodeUTF8(<char*>mark + 1, stop - mark - 1, <char*>errors)
        at = stop + 1
    return pairs


def walk(records, topic_id, key_seed, code_of, bytes timer_topic):
    """Return the fields of `Columns`, or None if the records need the general Python implementation.

    Only ordinary records are supported: version 1 layout, IPv4 hosts and a known topic.
    """
    cdef const uint8_t[::1] view = records
    cdef Py_ssize_t total = view.shape[0]
    if not total:
        return None
    cdef const uint8_t* data = &view[0]

    # First pass: count the records, and check that all are ordinary.
    cdef Py_ssize_t at = 0, end, topic_at, props_at, count = 0
    cdef uint32_t size, body
    while at < total:
        if total - at < LEAST:
            return None
        size, body = _u4(data + at), _u4(data + at + 84)
        if _u4(data + at + 4) != MAGIC or _u4(data + at + 36) & HOSTS_V6:
            return None
        end = at + size
        topic_at = at + FIXED + 1 + <Py_ssize_t>body
        if size < LEAST or end > total or topic_at + 2 > end:
            return None
        props_at = topic_at + data[topic_at - 1] + 2
        if props_at > end or props_at + (<Py_ssize_t>data[props_at - 2] << 8 | data[props_at - 1]) != end:
            return None
        count += 1
        at = end

    cdef array.array queue_ids = array.clone(_i32, count, False)
    cdef array.array queue_offsets = array.clone(_i64, count, False)
    cdef array.array positions = array.clone(_i64, count, False)
    cdef array.array reconsumes = array.clone(_i32, count, False)
    cdef array.array hashes = array.clone(_u32, count, False)
    cdef array.array seconds = array.clone(_u32, count, False)
    cdef array.array places = array.clone(_u64, count, False)
    cdef list topics = [None] * count
    cdef list uniques = [None] * count
    cdef list runs = []

    cdef Py_ssize_t number = 0, topic_size, known_size = -1, keyed = 0, capacity = count, word_size
    cdef const uint8_t* known = NULL
    cdef const uint8_t* word
    cdef const uint8_t* last
    cdef const uint8_t* space
    cdef const uint8_t* head
    cdef bytes topic = b""
    cdef Slice tag, unique, keys, coded
    cdef int64_t tid = 0, key, run_key = -1, expected = -1, offset, position, code = 0
    cdef dict newest = {}
    cdef array.array units
    cdef Py_ssize_t filled
    cdef uint64_t store_ms = 0
    cdef uint32_t seed = 0, second
    cdef int32_t queue_id
    cdef bint timed = False
    coded.at, coded.size = NULL, 0
    at = 0
    while at < total:
        head = data + at
        size, body = _u4(head), _u4(head + 84)
        topic_at = at + FIXED + 1 + <Py_ssize_t>body
        topic_size = data[topic_at - 1]
        if topic_size != known_size or memcmp(data + topic_at, known, topic_size) != 0:
            known, known_size = data + topic_at, topic_size
            topic = PyBytes_FromStringAndSize(<const char*>known, topic_size)
            timed = topic == timer_topic
            try:
                tid = topic_id(topic)
            except KeyError:
                return None
            seed = key_seed(tid)
        props_at = topic_at + topic_size + 2
        queue_id = <int32_t>_u4(head + 12)
        offset = <int64_t>_u8(head + 20)
        position = <int64_t>_u8(head + 28)
        store_ms = _u8(head + 56)
        if queue_id < 0 or queue_id > 0xFFFF or offset < 0 or position < 0 or <int64_t>store_ms < 0:
            return None
        _values(data + props_at, at + size - props_at, &tag, &unique, &keys)
        if timed:
            code = _due_time(data + props_at, at + size - props_at)
            tag.size = 0  # invalidate the cached tag code for the next record
        elif not tag.size:
            code = 0
        elif tag.size != coded.size or memcmp(tag.at, coded.at, tag.size) != 0:
            code = code_of(PyBytes_FromStringAndSize(<const char*>tag.at, tag.size))
        coded = tag
        key = tid << 16 | queue_id
        if key != run_key:
            run = newest.get(key)
            if run is None:
                expected = -1
            else:
                units = run[2]
                expected = <int64_t>run[1] + len(units) // 3
            run_key = key
        if offset != expected:
            units = array.clone(_i64, 0, False)
            run = newest[key] = (key, offset, units)
            runs.append(run)
        expected = offset + 1
        filled = len(units)
        array.resize_smart(units, filled + 3)
        units.data.as_longlongs[filled] = position
        units.data.as_longlongs[filled + 1] = size
        units.data.as_longlongs[filled + 2] = code
        topics[number] = topic
        queue_ids.data.as_ints[number] = queue_id
        queue_offsets.data.as_longlongs[number] = offset
        positions.data.as_longlongs[number] = position
        reconsumes.data.as_ints[number] = <int32_t>_u4(head + 72)
        second = <uint32_t>(store_ms // 1000)
        if unique.size:
            uniques[number] = PyBytes_FromStringAndSize(<const char*>unique.at, unique.size)
            if keyed == capacity:
                capacity = _more(hashes, seconds, places, capacity)
            hashes.data.as_uints[keyed] = _crc32(unique.at, unique.size, seed)
            seconds.data.as_uints[keyed] = second
            places.data.as_ulonglongs[keyed] = <uint64_t>position
            keyed += 1
        word, last = keys.at, keys.at + keys.size
        while keys.size and word < last:
            space = <const uint8_t*>memchr(word, 32, last - word)
            if space == NULL:
                space = last
            word_size = space - word
            if word_size:
                if keyed == capacity:
                    capacity = _more(hashes, seconds, places, capacity)
                hashes.data.as_uints[keyed] = _crc32(word, word_size, seed)
                seconds.data.as_uints[keyed] = second
                places.data.as_ulonglongs[keyed] = <uint64_t>position
                keyed += 1
            word = space + 1
        number += 1
        at += size
    array.resize(hashes, keyed)
    array.resize(seconds, keyed)
    array.resize(places, keyed)
    return topics, queue_ids, queue_offsets, positions, reconsumes, uniques, store_ms, runs, hashes, seconds, places


cdef Py_ssize_t _more(array.array hashes, array.array seconds, array.array places, Py_ssize_t capacity) except -1:
    """Double the capacity of the key arrays and return it. A record may have many keys."""
    capacity = 2 * capacity + 16
    array.resize_smart(hashes, capacity)
    array.resize_smart(seconds, capacity)
    array.resize_smart(places, capacity)
    return capacity


def split_frames(bytes data, int64_t least, int64_t most):
    """Return the leading complete frames whose lengths are within the bounds, and the offset at which they end."""
    cdef const uint8_t* raw = data
    cdef int64_t at = 0, total = len(data), length
    cdef list frames = []
    while total - at >= 4:
        length = _u4(raw + at)
        if not least <= length <= most or at + 4 + length > total:
            break
        frames.append(PyBytes_FromStringAndSize(<const char*>raw + at + 4, length))
        at += 4 + length
    return frames, at


def unpack_ordinary(bytes data, record, crc32):
    """See `trimq.message.record.unpack_records_in_python`. Returns None for a corrupt record or another layout."""
    cdef const uint8_t* raw = data
    cdef const uint8_t* head
    cdef Py_ssize_t at = 0, total = len(data), end, topic_at, props_at
    cdef list records = []
    view = memoryview(data)
    while at < total:
        head = raw + at
        if total - at < LEAST or _u4(head + 4) != MAGIC or _u4(head + 36) & HOSTS_V6:
            return None
        end = at + <Py_ssize_t>_u4(head)
        topic_at = at + FIXED + 1 + <Py_ssize_t>_u4(head + 84)
        if end > total or topic_at + 2 > end:
            return None
        props_at = topic_at + raw[topic_at - 1] + 2
        if props_at > end or props_at + (<Py_ssize_t>raw[props_at - 2] << 8 | raw[props_at - 1]) != end:
            return None
        body = view[at + FIXED : topic_at - 1]
        if <uint32_t>crc32(body) & 0x7FFFFFFF != _u4(head + 8):
            return None
        records.append(
            record(
                size=end - at,
                body_crc=_u4(head + 8),
                queue_id=<int32_t>_u4(head + 12),
                flag=<int32_t>_u4(head + 16),
                queue_offset=<int64_t>_u8(head + 20),
                position=<int64_t>_u8(head + 28),
                sys_flag=<int32_t>_u4(head + 36),
                born_ms=<int64_t>_u8(head + 40),
                born_host=PyBytes_FromStringAndSize(<const char*>head + 48, 8),
                store_ms=<int64_t>_u8(head + 56),
                store_host=PyBytes_FromStringAndSize(<const char*>head + 64, 8),
                reconsume_times=<int32_t>_u4(head + 72),
                prepared_offset=<int64_t>_u8(head + 76),
                body=body,
                topic=PyBytes_FromStringAndSize(<const char*>raw + topic_at, props_at - 2 - topic_at),
                properties=PyBytes_FromStringAndSize(<const char*>raw + props_at, end - props_at),
            )
        )
        at = end
    return records


def ordinary_heads(const uint8_t[::1] data, head_class):
    """See `trimq.message.record.iter_records_in_python`. Returns None for an invalid record or another layout."""
    cdef const uint8_t* head
    cdef Py_ssize_t at = 0, left, size, topic_at, props_at
    cdef list heads = []
    while at < data.shape[0]:
        head, left = &data[at], data.shape[0] - at
        if left < LEAST or _u4(head + 4) != MAGIC or _u4(head + 36) & HOSTS_V6:
            return None
        size = <Py_ssize_t>_u4(head)
        topic_at = FIXED + 1 + <Py_ssize_t>_u4(head + 84)
        if size > left or topic_at + 2 > size:
            return None
        props_at = topic_at + head[topic_at - 1] + 2
        if props_at > size or props_at + (<Py_ssize_t>head[props_at - 2] << 8 | head[props_at - 1]) != size:
            return None
        heads.append(
            head_class(
                at,
                size,
                <int32_t>_u4(head + 12),
                <int64_t>_u8(head + 20),
                <int64_t>_u8(head + 28),
                <int32_t>_u4(head + 36),
                <int64_t>_u8(head + 56),
                <int32_t>_u4(head + 72),
                PyBytes_FromStringAndSize(<const char*>head + topic_at, props_at - 2 - topic_at),
                PyBytes_FromStringAndSize(<const char*>head + props_at, size - props_at),
            )
        )
        at += size
    return heads


# -- sorting the key index -------------------------------------------------------------------------------------------

cdef enum:
    ENTRY = 16          # hash, second, position; big-endian, so byte order equals numeric order


cdef array.array _by_hash(const uint32_t[::1] hashes):
    """Return `hash << 32 | index` for each key, sorted. Uses a radix sort, and releases the GIL for large inputs."""
    cdef Py_ssize_t count = hashes.shape[0]
    cdef array.array found = array.clone(_u64, count, False), spare = array.clone(_u64, count, False)
    cdef uint64_t* one = <uint64_t*>found.data.as_voidptr
    cdef uint64_t* other = <uint64_t*>spare.data.as_voidptr
    if count > 0x7FFFFFFF:
        raise ValueError("too many keys for one file")
    if count > 16384:
        with nogil:
            _radix(&hashes[0], count, one, other)
    elif count:
        _radix(&hashes[0], count, one, other)
    return found


cdef void _radix(const uint32_t* hashes, Py_ssize_t count, uint64_t* one, uint64_t* other) noexcept nogil:
    """Sort in four passes that alternate between the buffers, so the result ends up in `one`."""
    cdef Py_ssize_t[257] starts
    cdef Py_ssize_t at
    cdef int shift, digit
    for at in range(count):
        one[at] = <uint64_t>hashes[at] << 32 | <uint64_t>at
    for shift in range(32, 64, 8):
        memset(starts, 0, sizeof(starts))
        for at in range(count):
            starts[(one[at] >> shift & 0xFF) + 1] += 1
        for digit in range(256):
            starts[digit + 1] += starts[digit]
        for at in range(count):
            digit = one[at] >> shift & 0xFF
            other[starts[digit]] = one[at]
            starts[digit] += 1
        one, other = other, one


def sorted_hashes(const uint32_t[::1] hashes):
    """See `broker.store.key_index.sort_hashes_in_python`."""
    cdef array.array order = _by_hash(hashes), found = array.clone(_u32, hashes.shape[0], False)
    cdef Py_ssize_t at
    for at in range(hashes.shape[0]):
        found.data.as_uints[at] = order.data.as_ulonglongs[at] >> 32
    return found


cdef int _compare_entries(const void* one, const void* other) noexcept nogil:
    return memcmp(one, other, ENTRY)


def sorted_entries(const uint32_t[::1] hashes, const uint32_t[::1] seconds, const unsigned long long[::1] positions):
    """See `broker.store.key_index.sort_entries_in_python`."""
    cdef Py_ssize_t at, number, first = 0, count = hashes.shape[0]
    if not seconds.shape[0] == positions.shape[0] == count:
        raise ValueError("columns of unequal length")
    cdef array.array kept = _by_hash(hashes)
    cdef const uint64_t* order = <uint64_t*>kept.data.as_voidptr
    cdef bytes packed = PyBytes_FromStringAndSize(NULL, count * ENTRY)
    cdef uint8_t* to = <uint8_t*>PyBytes_AS_STRING(packed)
    with nogil:
        for at in range(count):
            number = <uint32_t>order[at]
            _put4(to + at * ENTRY, order[at] >> 32)
            _put4(to + at * ENTRY + 4, seconds[number])
            _put8(to + at * ENTRY + 8, positions[number])
            if at + 1 == count or order[at + 1] >> 32 != order[at] >> 32:
                if at > first:
                    qsort(to + first * ENTRY, at + 1 - first, ENTRY, _compare_entries)
                first = at + 1
    return packed


# -- ids: BLAKE2b with a digest of 8 bytes over one block (RFC 7693) --------------------------------------------------

cdef enum:
    BLOCK = 128

cdef uint64_t[8] _iv = [
    0x6A09E667F3BCC908, 0xBB67AE8584CAA73B, 0x3C6EF372FE94F82B, 0xA54FF53A5F1D36F1,
    0x510E527FADE682D1, 0x9B05688C2B3E6C1F, 0x1F83D9ABFB41BD6B, 0x5BE0CD19137E2179,
]
cdef uint8_t[12][16] _sigma = [
    [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15],
    [14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3],
    [11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4],
    [7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8],
    [9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13],
    [2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9],
    [12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11],
    [13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10],
    [6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5],
    [10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0],
    [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15],
    [14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3],
]


cdef inline uint64_t _ror(uint64_t value, int by) noexcept nogil:
    return value >> by | value << (64 - by)


cdef inline void _mix(uint64_t* v, int a, int b, int c, int d, uint64_t x, uint64_t y) noexcept nogil:
    v[a] = v[a] + v[b] + x
    v[d] = _ror(v[d] ^ v[a], 32)
    v[c] = v[c] + v[d]
    v[b] = _ror(v[b] ^ v[c], 24)
    v[a] = v[a] + v[b] + y
    v[d] = _ror(v[d] ^ v[a], 16)
    v[c] = v[c] + v[d]
    v[b] = _ror(v[b] ^ v[c], 63)


cdef uint64_t _blake2b_8(const uint8_t* block, Py_ssize_t size) noexcept nogil:
    """Hash one zero-padded block, and return the 8-byte digest as a big-endian number."""
    cdef uint64_t[16] m
    cdef uint64_t[16] v
    cdef uint64_t first = _iv[0] ^ 0x01010008, digest, word
    cdef int at, byte, turn
    cdef const uint8_t* s
    for at in range(16):
        word = 0
        for byte in range(8):
            word |= <uint64_t>block[8 * at + byte] << 8 * byte
        m[at] = word
    for at in range(8):
        v[at] = v[at + 8] = _iv[at]
    v[0] = first
    v[12] ^= <uint64_t>size
    v[14] = ~v[14]
    for turn in range(12):
        s = _sigma[turn]
        _mix(v, 0, 4, 8, 12, m[s[0]], m[s[1]])
        _mix(v, 1, 5, 9, 13, m[s[2]], m[s[3]])
        _mix(v, 2, 6, 10, 14, m[s[4]], m[s[5]])
        _mix(v, 3, 7, 11, 15, m[s[6]], m[s[7]])
        _mix(v, 0, 5, 10, 15, m[s[8]], m[s[9]])
        _mix(v, 1, 6, 11, 12, m[s[10]], m[s[11]])
        _mix(v, 2, 7, 8, 13, m[s[12]], m[s[13]])
        _mix(v, 3, 4, 9, 14, m[s[14]], m[s[15]])
    word = first ^ v[0] ^ v[8]
    digest = 0
    for byte in range(8):
        digest = digest << 8 | (word >> 8 * byte & 0xFF)
    return digest


cdef bint id_key(bytes topic, bytes unique, int32_t times, uint64_t* key) except -1:
    """Compute the id key of one message. Return False if its input does not fit in one block."""
    cdef uint8_t[BLOCK] block
    cdef Py_ssize_t topic_size = len(topic), unique_size = len(unique), size = topic_size + unique_size + 2
    if size + 16 > BLOCK:
        return False
    memset(block, 0, BLOCK)
    memcpy(block, <const char*>topic, topic_size)
    memcpy(block + topic_size + 1, <const char*>unique, unique_size)
    key[0] = _blake2b_8(block, _decimal(block + size, times) - &block[0])
    return True


cdef uint64_t _SPREAD = <uint64_t><int64_t>hash("ids") | 1
"""A per-process random multiplier that prevents hash flooding. No result depends on it."""


cdef class IdTable:
    """See `broker.metadata.id_window.PlainIdTable`. Uses two arrays and open addressing, with no object per id."""

    cdef array.array keys, positions
    cdef array.array slots      # the index of an id + 1, or 0 if free; at most half full
    cdef Py_ssize_t count
    cdef int bits

    def __cinit__(self):
        self.keys, self.positions = array.clone(_u64, 0, False), array.clone(_u64, 0, False)
        self._grow(6)

    cdef int _grow(self, int bits) except -1:
        cdef Py_ssize_t number, size = <Py_ssize_t>1 << bits
        array.resize(self.keys, size // 2)
        array.resize(self.positions, size // 2)
        self.slots = array.clone(_u32, size, True)
        self.bits = bits
        for number in range(self.count):
            self._slot(self.keys.data.as_ulonglongs[number])[0] = <uint32_t>number + 1

    cdef inline uint64_t _first_slot(self, uint64_t key) noexcept:
        """Return the slot at which probing for a key starts."""
        return key * _SPREAD >> 64 - self.bits

    cdef inline uint32_t* _slot(self, uint64_t key) noexcept:
        """Return the slot that holds the key, or else the free slot where it belongs."""
        cdef uint32_t* slots = <uint32_t*>self.slots.data.as_voidptr
        cdef uint64_t at = self._first_slot(key)
        while slots[at] and self.keys.data.as_ulonglongs[slots[at] - 1] != key:
            at = at + 1 & (<uint64_t>1 << self.bits) - 1
        return slots + at

    cdef int _enter(self, uint64_t key, uint64_t position) except -1:
        if self.count == <Py_ssize_t>1 << self.bits - 1:
            self._grow(self.bits + (3 if self.bits < 15 else 2))
        cdef uint32_t* slot = self._slot(key)
        if not slot[0]:
            self.keys.data.as_ulonglongs[self.count] = key
            self.count += 1
            slot[0] = <uint32_t>self.count
        self.positions.data.as_ulonglongs[slot[0] - 1] = position

    def __len__(self):
        return self.count

    def __setitem__(self, key, position):      # a typed key would make it a sequence, with signed indexes
        self._enter(key, position)

    def get(self, uint64_t key):
        cdef uint32_t number = self._slot(key)[0]
        return self.positions.data.as_ulonglongs[number - 1] if number else None

    def has_any(self, keys):
        for key in keys:
            if key is not None and self._slot(key)[0]:
                return True
        return False

    def columns(self):
        return self.keys[: self.count], self.positions[: self.count]

    def enter_all(self, found, const uint8_t[::1] covered, key_of):
        """Insert the ids of all records that are not `covered`. `key_of` is called only for unusually long ids."""
        cdef list topics = found.topics, uniques = found.uniques
        cdef array.array reconsumes = found.reconsumes, positions = found.positions
        cdef Py_ssize_t number, count = len(topics)
        cdef uint64_t key = 0, waiting = 0
        cdef Py_ssize_t before = -1
        if not len(uniques) == len(reconsumes) == len(positions) == covered.shape[0] == count:
            raise ValueError("columns of unequal length")
        if reconsumes.typecode != "i" or positions.typecode != "q":
            raise TypeError("columns have the wrong type")
        for number in range(count):
            unique = uniques[number]
            if unique is None or covered[number]:
                continue
            if not id_key(topics[number], unique, reconsumes.data.as_ints[number], &key):
                key = key_of(topics[number], unique, reconsumes.data.as_ints[number])
            # Prefetch the slot while the next key is computed.
            __builtin_prefetch(self.slots.data.as_uints + self._first_slot(key))
            if before >= 0:
                self._enter(waiting, positions.data.as_longlongs[before])
            waiting, before = key, number
        if before >= 0:
            self._enter(waiting, positions.data.as_longlongs[before])
