"""The compiled parser of signed requests either agrees with the Python one or declines the request."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimq.errors import ProtocolError
from trimq.wire.command import Command, decode, encode
from trimq.wire.signature import Credentials, signed_bytes

fast_login = pytest.importorskip("broker.auth.fast_login", reason="no C compiler")
read_signed = fast_login.read_signed
names = st.one_of(st.sampled_from(["topic", "b", "consumerGroup", "group", "a", "ab"]), st.text(max_size=4))
fields = st.dictionaries(names, st.text(max_size=12), max_size=12)


@given(fields, st.binary(max_size=50), st.integers(0, 400))
def test_the_signed_bytes_match_those_of_the_slow_path(ext: dict[str, str], body: bytes, code: int) -> None:
    Credentials("orders", "s3cret-orders").sign(ext, body)
    frame = encode(Command(code=code, ext=ext, body=body))[4:]
    command, read = decode(frame), read_signed(frame)
    if read is None:
        assert any(json.dumps(name, ensure_ascii=False) != f'"{name}"' for name in ext), "a name that needs escapes"
        return
    assert read[1].decode() == command.ext["Signature"]
    assert read[2] == signed_bytes(command.ext, command.body)


@pytest.mark.parametrize("direct", [True, False], ids=["OpenSSL", "hmac"])
@given(fields, st.binary(max_size=200), st.text(min_size=7, max_size=100), st.data())
def test_only_the_actual_signer_is_authenticated(
    direct: bool, ext: dict[str, str], body: bytes, secret: str, data: st.DataObject
) -> None:
    Credentials("orders", secret).sign(ext, body)
    frame = encode(Command(code=310, ext=ext, body=body))[4:]
    read = read_signed(frame)
    if read is None:
        return
    known = {read[0]: fast_login.Key(secret, direct=direct)}
    assert fast_login.is_known(known, frame)
    assert not fast_login.is_known({read[0]: fast_login.Key(secret + "x", direct=direct)}, frame)
    assert not fast_login.is_known({b"310": known[read[0]]}, frame)
    at = data.draw(st.integers(0, len(frame) - 1))
    spoiled = frame[:at] + bytes([frame[at] ^ 1]) + frame[at + 1 :]
    if fast_login.is_known(known, spoiled):  # the opaque and field names are not signed
        with suppress(ProtocolError):  # an invalid number
            command = decode(spoiled)
            assert signed_bytes(command.ext, command.body) == read[2]


@given(fields, fields)
def test_cache_keys_are_equal_only_for_the_same_account_and_resources(
    one: dict[str, str], other: dict[str, str]
) -> None:
    requested = []
    for ext in (one, other):
        Credentials("orders", "s3cret-orders").sign(ext, b"")
        requested.append(read_signed(encode(Command(code=310, ext=ext))[4:]))
    if None not in requested:
        naming = ("AccessKey", "topic", "b", "consumerGroup", "group")
        same = [one.get(name) for name in naming] == [other.get(name) for name in naming]
        assert (requested[0][0] == requested[1][0]) is same


@pytest.mark.parametrize(
    "header",
    [
        b'{"code":310,"code":10,"extFields":{"Signature":"x"}}',
        b'{"code":310,"extFields":{"Signature":"x"},"extFields":{"Signature":"x"}}',
        b'{"code":310,"extFields":{"b":"mine","b":"yours","Signature":"x"}}',
        b'{"code":310,"extFields":{"b":"mine","Signature":"x"},"flag":1}',
        b'{"code":310,"extFields":{"\\u0062":"mine","Signature":"x"}}',
        b'{"code":310,"extFields":{"b":"mine"}}',
        b'{"code":310,"extFields":{"b":"mine","Signature":"x"}} ',
        b'{"code":310,"extFields":{"b":"mine","Signature":"x"',
        b'{"extFields":{"b":"mine","Signature":"x"}}',
        b'{"code":310,"extFields":{"b":["mine"],"Signature":"x"}}',
        b'{"code":310,"extFields":{"b":"mine\\',
        b'{"code":310,"extFields":{}}',
        b"{}",
        b"",
    ],
)
def test_an_ambiguous_header_falls_back_to_the_slow_path(header: bytes) -> None:
    assert read_signed(len(header).to_bytes(4) + header) is None


@given(st.binary(max_size=60), st.integers(0, 200))
def test_the_fast_path_handles_arbitrary_bytes(noise: bytes, at: int) -> None:
    header = json.dumps({"code": 310, "extFields": {"b": "t", "Signature": "x"}}, separators=(",", ":")).encode()
    spoiled = header[:at] + noise + header[at + len(noise) :]
    read = read_signed(len(spoiled).to_bytes(4) + spoiled)
    assert read is None or len(read) == 3
    read_signed(noise)
