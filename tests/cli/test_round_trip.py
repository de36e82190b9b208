"""`trimq send` from files, with a delay, and from the output of `trimq consume --json`."""

import json

import pytest
import trio

import trimq
from tests.cli.site import open_site
from trimq.cli.message_json import parse_line
from trimq.errors import BadInput


def content(message):
    return (message.body, message.tag, tuple(message.keys), message.order_key, message.flag, dict(message.properties))


async def stored(site, topic):
    async with site.connect() as mq, mq.pull() as reader:
        return [each async for each in reader.iterate(topic, start=trimq.Start.FIRST, follow=False)]


@pytest.mark.trio
async def test_consumed_json_can_be_sent_again_without_loss(monkeypatch, autojump_clock, tmp_path):
    originals = [
        trimq.Message(
            topic="A", body=bytes(range(256)), tag="t", keys=["a", "键"], flag=-7, properties={"p": "\x1b\n"}
        ),
        trimq.Message(topic="A", body="two\r\nlines \u2028 \u202e \\xff 😀".encode()),
        trimq.Message(topic="A", body=b"", keys=["tombstone"]),
        *(trimq.Message(topic="A", body=b"%d" % number, order_key="customer 7") for number in range(40)),
    ]
    dump = trio.Path(tmp_path / "dump")
    async with open_site(monkeypatch, autojump_clock) as site:
        async with site.connect() as mq, mq.producer() as producer:
            await mq.admin.create_topic("A", queues=2)
            for message in originals:
                await producer.send(message)
        text = await site.succeed("consume A --json --no-follow")
        for topic, data in (("B", text.encode()), ("C", text.replace("\n", "\r\n").encode("utf-16"))):
            async with site.connect() as mq:
                await mq.admin.create_topic(topic, queues=2)
            await dump.write_bytes(data)
            await site.succeed(f"send {topic} --from-json --file {dump}")
            copies = await stored(site, topic)
            assert sorted(map(content, copies), key=repr) == sorted(map(content, originals), key=repr)
            assert [int(each.body) for each in copies if each.order_key] == list(range(40))
        assert "pass --from-json" in (await site.run(f"send D --lines --file {dump}")).stderr
        await dump.write_text('{"body": "good"}\n{"bdy": "bad"}\n')
        result = await site.run(f"send D --from-json --file {dump}")
        assert result.exit_code == 1
        assert "line 2 was not stored" in result.stderr


@pytest.mark.trio
async def test_a_file_is_one_message_and_a_delay_holds_it_back(monkeypatch, autojump_clock, tmp_path):
    file, data = trio.Path(tmp_path / "file"), b"\xef\xbb\xbf\r\n\0\xff\n"
    await file.write_bytes(data)
    async with open_site(monkeypatch, autojump_clock) as site:
        assert "due in 20s" in await site.succeed(f"send T --file {file} --delay 20s")
        assert data not in [each.body for each in await stored(site, "T")]
        await trio.sleep(21)
        assert data in [each.body for each in await stored(site, "T")]
        await file.write_bytes(bytes((4 << 20) + 1))
        assert "exceeds the maximum message size" in (await site.run(f"send T --file {file}")).stderr
        for line in ("send T x --delay 5", f"send T x --file {file}", f"send T --file {file} --encoding gbk"):
            assert (await site.run(line)).exit_code == 2


@pytest.mark.parametrize(
    "fields", [{}, [], {"body": 7}, {"body_base64": "?"}, {"body": "", "properties": {"n": 1}}, {"body": "\ud800"}]
)
def test_a_line_that_is_no_message_is_refused(fields):
    with pytest.raises(BadInput):
        parse_line(json.dumps(fields).encode(), "T")
