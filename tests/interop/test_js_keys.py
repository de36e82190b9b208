"""trimq.js maps a key to the same queue as the Python client."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from trimq import Queue
from trimq.client.partitioner import pick_by_key

SOURCE = Path(__file__).resolve().parents[2] / "clients/js/trimq.js"
KEYS = ["order-1", "茶", "🍵", "a long key whose hash overflows", "polygenelubricants"]  # the last has the lowest hash


@pytest.mark.interop
@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
def test_keys_select_the_same_queues():
    script = f"{SOURCE.read_text(encoding='utf-8')}\nconsole.log(JSON.stringify({json.dumps(KEYS)}.map(javaHash)));"
    hashes = json.loads(subprocess.check_output(["node", "--input-type=module"], input=script.encode()))
    queues = tuple(Queue("t", "a", number) for number in range(6))
    assert [abs(each) % 6 for each in hashes] == [pick_by_key(queues, key).id for key in KEYS]
