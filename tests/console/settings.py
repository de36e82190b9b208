"""Writes `trimq/console/static/settings.json` from the configuration reference: `python -m tests.console.settings`.

The Chinese texts are kept from the file; add those of new keys there.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

import trimq.console
from broker.metadata.settings import ALLOWED
from tests.docs.configuration import BROKER, broker_keys

FILE = Path(trimq.console.__file__).parent / "static" / "settings.json"

LIVE = {
    "autoCreateTopicEnable": "If true, sending to an unknown topic creates it. If false, the send fails",
    "autoCreateSubscriptionGroup": "If true, the first consumer of an unknown group creates it. If false, it fails",
    "defaultTopicQueueNums": "The most queues that an automatically created topic gets in each replica group",
    "fileReservedTime": "Retention: the hours for which messages are kept, consumed or not. Topics can have less",
    "diskMaxUsedSpaceRatio": "Retention: above this disk usage, in percent, expired messages are deleted at any hour",
    "clusterNamesrvAddr": "The name servers since the last change of machines. Brokers also register with these",
    "maintenanceNode": "The node that is in maintenance: it hands over leadership, and gets none back",
}
"""Keys whose text in the reference depends on neighbouring entries, which the console does not show."""


def reference() -> dict[str, dict[str, object]]:
    known, keys = json.loads(FILE.read_text(encoding="utf-8")), broker_keys()
    found = {}
    for key, effect in (item for section in BROKER.values() for item in section.items()):
        unlinked = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", effect)
        text = LIVE.get(key) or (unlinked[0].upper() + unlinked[1:]).replace("`", "")
        found[key] = {"en": f"{text}.", "zh": known.get(key, {}).get("zh", "")}
        if key in ALLOWED:
            found[key] |= {"live": True, "values": keys[key].values}
    return found


if __name__ == "__main__":
    lines = [f" {json.dumps(key)}: {json.dumps(entry, ensure_ascii=False)}" for key, entry in reference().items()]
    FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
