"""`trimq certs`: create a private certificate authority and certificates for a cluster."""

from __future__ import annotations

from pathlib import Path

import click

from trimq.cli.output import echo, fail
from trimq.deploy.certificates import issue
from trimq.errors import BadRequest

__all__ = ["certs"]


@click.command("certs")
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
def certs(directory: Path, hosts: tuple[str, ...]) -> None:
    """Create or renew TLS certificates.

    Each HOST is a name or address that clients use to reach a server. Writes HOST.pem and HOST.key for each to
    DIRECTORY, and creates a certificate authority (ca.pem, ca.key) there if none exists.
    """
    authority = directory / "ca.pem"
    is_new = not authority.exists()
    try:
        issue(directory, list(hosts))
    except BadRequest as error:
        fail(str(error), 2)
    except OSError as error:
        fail(str(error))
    if is_new:
        echo(f"created a new certificate authority in {directory}: nothing trusts it yet")
    echo(f"servers: tls.server.certPath={directory}/HOST.pem  tls.server.keyPath={directory}/HOST.key")
    echo(f"clients: trimq.connect(..., tls='{authority}'), or TRIMQ_CA={authority}")
