"""Two broker extensions. Install this package in the broker's environment, and set `extensions=orders,local-root`."""

import json
from ipaddress import ip_address

from trimq.extensions import Message, Refuse


class Orders:
    """Requires orders to be JSON, and withholds personal orders from test consumer groups."""

    def before_store(self, message: Message) -> None:
        if message.topic == "orders":
            try:
                json.loads(message.body)
            except ValueError as error:
                raise Refuse(f"an order must be JSON ({error})") from None

    def before_deliver(self, message: Message, group: str) -> None:
        if message.topic == "orders" and group.startswith("test-") and "personal" in message.properties:
            raise Refuse("personal data is not delivered to test groups")


class LocalRoot:
    """Allows the account `root` to log in only from the broker's machine. Needs `aclEnable=true`."""

    def before_login(self, user: str, address: str) -> None:
        if user == "root" and not ip_address(address).is_loopback:
            raise Refuse("root may log in only from the broker's machine")
