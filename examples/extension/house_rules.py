"""Two extensions of the broker. Install this folder beside it, and set `extensions=orders,local-root`."""

import json
from ipaddress import ip_address

from trimq.extensions import Message, Refuse


class Orders:
    """Orders are JSON, and groups of the test system get none that is marked as personal."""

    def before_store(self, message: Message) -> None:
        if message.topic == "orders":
            try:
                json.loads(message.body)
            except ValueError as error:
                raise Refuse(f"an order is JSON ({error})") from None

    def before_deliver(self, message: Message, group: str) -> None:
        if message.topic == "orders" and group.startswith("test-") and "personal" in message.properties:
            raise Refuse("personal data is not for tests")


class LocalRoot:
    """The account `root` works on the broker's machine only. Needs `aclEnable=true`."""

    def before_login(self, user: str, address: str) -> None:
        if user == "root" and not ip_address(address).is_loopback:
            raise Refuse("root logs in on the broker's machine")
