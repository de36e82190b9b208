"""Runs `trimq init`, and checks its certificates."""

import ssl
from contextlib import suppress

from click.testing import CliRunner

from trimq.cli import main


def run(*arguments):
    return CliRunner().invoke(main, list(map(str, arguments)))


def handshake(authority, certificate, key, host):
    client = ssl.create_default_context(cafile=authority)
    client.verify_flags |= ssl.VERIFY_X509_STRICT  # the default from Python 3.13
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(certificate, key)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(down, up, server_hostname=host), server.wrap_bio(up, down, server_side=True)
    for end in ends * 2:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert ends[0].getpeercert()
