"""`trimq account`: authentication and authorization.

Each replica group stores accounts in its own log. As with mqadmin, a change is sent to the leaders of all of them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

import click
import trio

from trimq.admin.accounts import (
    RIGHTS,
    AccountChange,
    Rights,
    RotationUnconfirmed,
    current_secret,
    may_be_applied,
    new_secret,
    rights_of,
    rights_text,
)
from trimq.admin.api import Admin
from trimq.admin.inner_account import REMEDY, find_stranded
from trimq.admin.rules import default_groups
from trimq.admin.session import ChangeFailed
from trimq.admin.times import utc
from trimq.cli import OrderedGroup
from trimq.cli.admin.common import with_admin
from trimq.cli.nouns.common import call, confirm_on_cluster
from trimq.cli.output import (
    confirm,
    echo,
    fail,
    is_interactive,
    json_option,
    namesrv_option,
    print_json,
    print_table,
    yes_option,
)
from trimq.cli.quota import quota
from trimq.cli.run import load_app
from trimq.errors import TrimqError
from trimq.plural import plural
from trimq.typed_text import decode

__all__ = ["account"]

T = TypeVar("T")


def _rights_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        click.option(
            "--app", metavar="MODULE:APP", help="The rights that this App's handlers declare. Imports the module."
        ),
        click.option("--look", is_flag=True, help="Allow viewing cluster state and metrics, for monitoring."),
        click.option(
            "--configure",
            multiple=True,
            metavar="GROUP",
            help="Allow changing this group's settings, such as its retry policy (or PREFIX*). Repeatable.",
        ),
        click.option(
            "--create",
            multiple=True,
            metavar="TOPIC",
            help="Allow creating and changing this topic (or PREFIX*). Repeatable.",
        ),
        click.option(
            "--use", multiple=True, metavar="GROUP", help="Allow consuming as this group (or PREFIX*). Repeatable."
        ),
        click.option(
            "--read", multiple=True, metavar="TOPIC", help="Allow reading this topic (or PREFIX*). Repeatable."
        ),
        click.option(
            "--send", multiple=True, metavar="TOPIC", help="Allow sending to this topic (or PREFIX*). Repeatable."
        ),
    ):
        command = option(command)
    return command


@click.group("account", cls=OrderedGroup)
def account() -> None:
    """Accounts: logins, rights, quotas and secrets.

    The first account must be an admin, created on a broker's machine. From then on every client must log in. Commands
    log in with a context (`trimq context`), or with TRIMQ_USER and TRIMQ_SECRET.

    \b
    Example:
      trimq account create root --admin
      trimq account create shop --send orders
      trimq account create billing --app billing:app
    """


async def _everywhere(change: Awaitable[T]) -> T:
    """Await a change. If it fails after some replica groups have applied it, print which ones."""
    try:
        return await change
    except ChangeFailed as error:
        if done := ", ".join(each.broker for each in error.outcomes if each.error is None):
            left = ", ".join(sorted(each.broker for each in error.outcomes if each.error is not None))
            echo(f"applied in {done}, but NOT in {left}: run this command again", err=True)
        raise error.cause from None


@account.command("create")
@click.argument("name")
@_rights_options
@click.option("--admin", is_flag=True, help="Grant all rights.")
@click.option(
    "--secret",
    help="Use this secret (7 or more characters) instead of a generated one. It will appear in your shell history.",
)
@click.option(
    "-b", "--broker", metavar="GROUP", help="Create it only in this replica group, such as one that was added later."
)
@namesrv_option
@json_option
@with_admin
async def create(
    library: Admin, name: str, admin: bool, secret: str | None, broker: str | None, as_json: bool, **named: Any
) -> None:
    """Create an account and print its secret once.

    With --read but no --use, the account may use the consumer groups NAME and NAME-*. For a service, --app
    grants what its handlers declare; add --send for the topics that their code sends to.
    """
    if named["app"] is None and named["read"] and not named["use"]:
        named["use"] = default_groups(name)
    rights = _rights(**named)
    await _check_app_rights(library, name, named["app"])
    may_be_first = admin and not library.session.logged_in
    if may_be_first:  # without its secret nobody could log in, so that is printed whenever it may have been stored
        secret = secret or new_secret()
    creation = library.create_account(name, rights=rights, admin=admin, secret=secret, broker=broker)
    try:
        secret = await _everywhere(creation)
    except BaseException as error:
        if may_be_first and (library.session.logged_in or not isinstance(error, TrimqError) or may_be_applied(error)):
            hint = "run this command again with it as --secret"
            _report(as_json, {"user": name, "secret": secret}, f"user    {name}", f"secret  {secret}    ({hint})")
        raise
    if as_json:
        print_json({"user": name, "secret": secret})
    else:
        echo(f"user    {name}", f"secret  {secret}    (shown only once)")
        echo(*[f"rights  {rights_text(rights)}"] * (named["app"] is not None), "")
        echo("Shell   set TRIMQ_USER and TRIMQ_SECRET, or save them with trimq context")
        echo(f'Python  trimq.connect(..., user="{name}", secret="...")')
        echo(f'Java    new AclClientRPCHook(new SessionCredentials("{name}", "..."))')
        echo(f'Go      primitive.Credentials{{AccessKey: "{name}", SecretKey: "..."}}')
    if admin:
        await _warn_of_stranded_queues(library)


_add = copy(create)  # alias: the command's name up to version 0.2
_add.hidden = True
account.add_command(_add, "add")


async def _warn_of_stranded_queues(admin: Admin) -> None:
    try:
        groups = ", ".join(await find_stranded(admin.session))
    except TrimqError as error:
        echo(f"warning: could not check logical queues, run trimq doctor: {error}", err=True)
        return
    if groups:
        echo(
            f"warning: logical queues of {groups} cannot be fully read or moved, because the brokers have no "
            f"credentials for other replica groups: {REMEDY}",
            err=True,
        )


def _rights(app: str | None, **named: Any) -> Rights:  # Any: the arguments of `rights_of`
    declared = rights_of(look=False, **load_app(app)._needed_rights()) if app is not None else []
    for resource, _ in declared:
        if "*" in resource[:-1]:  # the nearest right could cover every topic, so leave that choice to the admin
            fail(f"no right is as narrow as {resource}: instead of --app, use --read with the names or a PREFIX*", 2)
    return list(dict.fromkeys([*declared, *rights_of(**named)]))


async def _check_app_rights(admin: Admin, name: str, app: str | None) -> None:
    """Warn of what `--app` grants that its user may not expect. On a terminal, ask before it grants every topic."""
    if app is None:
        return
    needed = load_app(app)._needed_rights()
    if "*" in needed["read"]:
        echo(f"warning: a handler's pattern is *, so {name} will be able to read every topic", err=True)
        if is_interactive():
            confirm("Grant that?")
    groups = {f"Group:{group}" for group in needed["use"]}
    for other in await admin.accounts():
        shared = sorted(
            {rule.resource.partition(":")[2] for rule in other.rules if rule.allow and rule.resource in groups}
        )
        if shared and other.name != name:
            echo(
                f"warning: account {other.name} also uses {', '.join(shared)}, so they will run each other's jobs."
                ' If it is another application, give each its own App(name="...")',
                err=True,
            )


def _named_rights(**named: Any) -> Rights:
    return _rights(**named) or fail(
        "specify at least one of --send, --read, --create, --use, --configure, --look or --app"
    )


def _report(as_json: bool, document: object, *lines: str) -> None:
    if as_json:
        print_json(document)
    else:
        echo(*lines)


@account.command("grant")
@click.argument("name")
@_rights_options
@namesrv_option
@json_option
@with_admin
async def grant(admin: Admin, name: str, as_json: bool, **named: Any) -> None:
    """Grant rights to an account."""
    rights = _named_rights(**named)
    await _check_app_rights(admin, name, named["app"])
    await _everywhere(admin.grant(name, rights))
    granted = [rights_text([right]) for right in rights]
    _report(as_json, {"account": name, "granted": granted}, f"granted to {name}: {', '.join(granted)}")


@account.command("revoke")
@click.argument("name")
@_rights_options
@namesrv_option
@json_option
@with_admin
async def revoke(admin: Admin, name: str, as_json: bool, **named: Any) -> None:
    """Revoke rights from an account.

    If another rule still allows a revoked action, a warning is printed.
    """
    rights = _named_rights(**named)
    changed = {right for each in await _everywhere(admin.revoke(name, rights)) for right in each.changes}
    texts = [rights_text([right]) for right in rights]
    revoked, absent = [each for each in texts if each in changed], [each for each in texts if each not in changed]
    allowed: dict[str, str] = {}
    words = {right: word for word, right in RIGHTS.items()}
    for text, (resource, action) in zip(texts, rights, strict=True):
        kind, _, pattern = resource.partition(":")
        for each in await admin.check_access(name, words[kind, action], pattern):
            if each.allowed:
                allowed[text] = each.reason
    _report(
        as_json,
        {"account": name, "revoked": revoked, "not_granted": absent, "still_allowed": allowed},
        *[f"revoked from {name}: {', '.join(revoked)}"] * bool(revoked),
        *[f"{name} has no rule for: {', '.join(absent)}"] * bool(absent),
    )
    for right, reason in allowed.items():
        echo(f"warning: {name} is still allowed {right}: {reason}", err=True)


account.add_command(quota)


@account.command("disable")
@click.argument("name")
@click.option("--undo", is_flag=True, help="Enable the account again.")
@namesrv_option
@json_option
@with_admin
async def disable(admin: Admin, name: str, undo: bool, as_json: bool) -> None:
    """Disable an account, including its open connections."""
    await _everywhere(admin.enable_account(name, undo))
    _report(as_json, {"account": name, "enabled": undo}, f"{'enabled' if undo else 'disabled'} account {name}")


@account.command("rotate")
@click.argument("name")
@click.option("--finish", is_flag=True, help="Invalidate the old secret. Fails if it was used in the last hour.")
@click.option("--force", is_flag=True, help="With --finish, invalidate it even if it is in use.")
@click.option("--secret", help="Add this secret instead of a generated one. It will appear in your shell history.")
@namesrv_option
@json_option
def rotate(name: str, finish: bool, force: bool, secret: str | None, namesrv: str, as_json: bool) -> None:
    """Rotate an account's secret in two steps.

    The first run adds a new secret. The old one stays valid until you run the command again with --finish.
    """
    if finish and secret is not None:
        raise click.UsageError("--secret starts a rotation, so it cannot be used with --finish")
    if finish:
        call(namesrv, lambda admin: _everywhere(admin.finish_rotation(name, force=force)))
        _report(
            as_json,
            {"account": name, "finished": True},
            f"finished rotation: only the newest secret of {name} is valid",
        )
        return
    if secret is None and is_interactive() and call(namesrv, lambda admin: _has_two_secrets(admin, name)):
        confirm_on_cluster(
            f"Revoke the older secret of {name}",
            f"{name} already has two secrets. Clients that use the older one would no longer be able to log in.",
        )
    chosen = secret or new_secret()
    call(namesrv, lambda admin: _everywhere(_start_rotation(admin, name, chosen, as_json)))
    _report(
        as_json,
        {"account": name, "secret": chosen},
        f"secret  {chosen}    (shown only once)",
        f"Update the account's clients, then run: trimq account rotate {name} --finish",
    )
    if force:
        echo("warning: --force has no effect without --finish: the old secret is still valid", err=True)


async def _has_two_secrets(admin: Admin, name: str) -> bool:
    """Return whether a rotation has reached every replica group."""
    copies = [await admin.account(name, broker=group) for group in await admin.session.leaders()]
    return all(found is not None and len(found.secrets) > 1 for found in copies)


async def _start_rotation(admin: Admin, name: str, secret: str, as_json: bool) -> str:
    """Add a secret. Print it also if the outcome is unknown, since a repeat with another would revoke the old one."""
    try:
        return await admin.rotate_secret(name, secret)
    except BaseException as error:
        if isinstance(error, RotationUnconfirmed) or not isinstance(error, TrimqError):
            _report(as_json, {"account": name, "secret": secret}, f"secret  {secret}    (not confirmed)")
            echo("the secret may have been added: run this command again with it as --secret", err=True)
        raise


@account.command("delete")
@click.argument("name")
@yes_option
@namesrv_option
@json_option
def delete(name: str, yes: bool, namesrv: str, as_json: bool) -> None:
    """Delete an account and its rights."""
    if not yes:
        names = [each.name for each in call(namesrv, lambda admin: admin.accounts())]
        if name not in names:
            fail(f"account {name} does not exist")
        effects = [f"Clients will no longer be able to log in as {name}."]
        if names == [name]:
            effects.append("It is the last account: every client is then served, unless the brokers require accounts.")
        confirm_on_cluster(f"Delete account {name}", *effects)
    call(namesrv, lambda admin: _everywhere(admin.delete_account(name)))
    _report(as_json, {"account": name, "deleted": True}, f"deleted account {name}")


@account.command("remove", hidden=True)
@click.argument("name")
@namesrv_option
@with_admin
async def remove(admin: Admin, name: str) -> None:
    """Delete an account without asking for confirmation."""
    await _everywhere(admin.delete_account(name))


@account.command("list")
@namesrv_option
@json_option
@with_admin
async def list_accounts(admin: Admin, as_json: bool) -> None:
    """List accounts and their rights, per replica group."""
    rows = [
        [
            group,
            each.name,
            "disabled" if not each.enabled else "admin" if each.admin else "",
            len(each.secrets) or 1,
            "; ".join(map(str, each.rules)),
        ]
        for group in await admin.session.leaders()
        for each in await admin.accounts(broker=group)
    ]
    _print_rows(["group", "account", "kind", "secrets", "rights"], rows, as_json)


def _print_rows(columns: list[str], rows: list[list[Any]], as_json: bool) -> None:
    if as_json:
        print_json([dict(zip(columns, row, strict=True)) for row in rows])
    else:
        print_table(["change" if name == "what" else name for name in columns], rows)


@account.command("show")
@click.argument("name")
@namesrv_option
@json_option
@with_admin
async def show(admin: Admin, name: str, as_json: bool) -> None:
    """Show an account's rights and the age of its secrets."""
    if (found := await admin.account(name)) is None:
        fail(f"account {name} does not exist")
    if as_json:
        print_json(asdict(found))
        return
    for group, leader in sorted((await admin.session.leaders()).items(), key=lambda each: each[0] == each[1]):
        found = await admin.account(name, broker=group)
        if found is None:
            echo(f"{leader}: account {name} does not exist")
            continue
        kind, state = "Super" if found.admin else "Normal", "enabled" if found.enabled else "disabled"
        echo(f"{leader}: {kind}, {state}; {'; '.join(map(str, found.rules)) or 'no explicit rights'}")
        for number, secret in enumerate(found.secrets):
            since = f"{datetime.fromtimestamp(secret.since_ms / 1000, UTC):%Y-%m-%d %H:%M}"
            unused = (
                "not used under the current leader"
                if secret.unused_ms < 0
                else f"last used {secret.unused_ms // 1000} s ago"
            )
            echo(f"  {'old secret' if number else 'secret'} created {since} UTC{', ' + unused if number else ''}")


@account.command("apply")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@yes_option
@namesrv_option
@json_option
@with_admin
async def apply(admin: Admin, file: Path, yes: bool, as_json: bool) -> None:
    """Create or update accounts from a TOML file.

    The changes are shown before they are applied. The file has one table per account, with `send`, `read`,
    `create`, `use` and `configure` (lists of names) and `look` and `admin` (booleans). Accounts that are not in the
    file are left unchanged.
    """
    import tomllib

    try:
        wanted = tomllib.loads(decode(await trio.Path(file).read_bytes()))
        plan = {name: _wanted(name, table) for name, table in wanted.items()}
    except (tomllib.TOMLDecodeError, ValueError) as problem:
        fail(f"{file}: {problem}")
    steps = await admin.plan_accounts(plan)
    echo(*map(_describe, steps) if steps else ["no changes"], err=as_json)
    done: list[AccountChange] = []
    secrets = {name: new_secret() for name in plan}
    if steps and not yes and not click.confirm("Apply these changes?", err=as_json):
        steps = []
    for name in {step.name for step in steps if step.action == "create"}:
        if await admin.account(name) is not None:  # an earlier run created it in some replica groups
            if (secret := await current_secret(admin.session, name)) is None:
                fail(f"only some replica groups have the account {name}: finish with trimq account delete {name}")
            secrets[name] = secret
    try:
        for step in steps:
            await admin.change_account(step, secrets[step.name])
            done.append(step)
    finally:  # even after an error: a created account is useless without its secret
        created = {step.name: secrets[step.name] for step in done if step.action == "create"}
        if not as_json:
            for name, secret in created.items():
                echo(f"user {name}  secret {secret}    (shown only once)")
        elif done or not steps:
            print_json({"applied": [_describe(step) for step in done], "secrets": created})


def _describe(step: AccountChange) -> str:
    texts = {
        "create": f"create {step.name}{' as admin' if step.admin else ''}",
        "set admin": f"make {step.name} {'an admin' if step.admin else 'a non-admin'}",
        "grant": f"grant {step.name} {rights_text(step.rights)}",
        "revoke": f"revoke {rights_text(step.rights)} from {step.name}",
    }
    return f"{step.broker}: {texts[step.action]}"


def _wanted(name: str, table: Any) -> tuple[bool, Rights]:  # Any: unvalidated TOML
    known = dict.fromkeys(RIGHTS, list) | {"look": bool, "admin": bool}
    if not isinstance(table, dict) or any(type(table[key]) is not known.get(key) for key in table):
        raise ValueError(
            f"[{name}] may contain only the lists send, read, create, use and configure,"
            " and the booleans look and admin"
        )
    rights = {"use": default_groups(name) if table.get("read") else [], **table}
    return rights.pop("admin", False), rights_of(**rights)


@account.command("test")
@click.argument("name")
@click.argument("action", type=click.Choice(sorted(RIGHTS)))
@click.argument("what", default="*", metavar="[RESOURCE]")
@click.option("--from", "address", default="", metavar="IP", help="Client address to check.  [default: this machine's]")
@namesrv_option
@json_option
@with_admin
async def test(admin: Admin, name: str, action: str, what: str, address: str, as_json: bool) -> None:
    """Check whether an account has a right, and show why.

    Exits with status 1 if it does not.
    """
    decisions = await admin.check_access(name, action, what, address=address)
    lines = [f"{each.broker}: {'yes' if each.allowed else 'no'}: {each.reason}" for each in decisions]
    _report(as_json, [asdict(each) for each in decisions], *lines)
    if not all(each.allowed for each in decisions):
        raise click.exceptions.Exit(1)


@account.command("import")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@namesrv_option
@json_option
@with_admin
async def import_file(admin: Admin, file: Path, as_json: bool) -> None:
    """Import accounts from RocketMQ's plain_acl.yml.

    For existing accounts, the rights on topics and consumer groups are replaced with those in the file.
    """
    from trimq.plain_acl import read_accounts

    try:
        found, notices = read_accounts(await trio.Path(file).read_bytes())
    except ValueError as problem:
        fail(f"{file}: {problem}")
    if not found:
        fail(f"{file} has no accounts")
    others = await _everywhere(admin.import_accounts(found))
    kept = [f"not in the file, left unchanged: {', '.join(others)}"] if others else []
    document = {"imported": [each["accessKey"] for each in found], "kept": others, "notices": notices}
    _report(as_json, document, f"imported {plural(len(found), 'account')}", *kept, *notices)


@account.command("audit")
@click.option("--account", "who", help="Show only changes made by this account.")
@namesrv_option
@json_option
@with_admin
async def audit(admin: Admin, who: str | None, as_json: bool) -> None:
    """Show the audit log of admin changes, newest first."""
    rows = [[utc(it.at_ms), it.account, it.address, it.broker, it.what] for it in await admin.audit(who or "")]
    _print_rows(["at (UTC)", "account", "address", "group", "what"], rows, as_json)
