"""`trimq backup`, `restore` and `mirror`: copy a cluster's data to files, from files, or to another cluster."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, ExitStack
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from trimq.cli.contexts_file import Contexts
from trimq.cli.output import echo, fail, json_option, namesrv_option, print_json, progress, read_properties, run_async
from trimq.plural import plural

if TYPE_CHECKING:
    from trimq.backup.archive import Manifest
    from trimq.client.client import Client

__all__ = ["backup", "mirror", "restore"]

_folder: Callable[[Any], Any] = click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
_topics: Callable[[Any], Any] = click.option(
    "-t", "--topic", "topics", multiple=True, help="Only this topic. Repeatable."
)
_rewind: Callable[[Any], Any] = click.option(
    "--rewind", is_flag=True, help="Also rewind consumer groups that are further ahead at the destination."
)


@click.command("backup")
@_folder
@namesrv_option
@_topics
@click.option("--check", "only_check", is_flag=True, help="Verify the backup in FOLDER instead of creating one.")
@click.option(
    "--accounts", is_flag=True, help="Also save accounts, including their secrets. Requires an admin account."
)
@click.option(
    "--store",
    type=click.Path(exists=True, path_type=Path),
    metavar="PATH",
    help="Read a stopped node instead of a cluster: its directory, or its broker's configuration file.",
)
@json_option
def backup(
    folder: Path,
    namesrv: str,
    topics: tuple[str, ...],
    only_check: bool,
    accounts: bool,
    as_json: bool,
    store: Path | None = None,
) -> None:
    """Back up a running cluster to FOLDER.

    Saves the messages, topics, consumer groups, offsets, schedules and savepoints that exist when the backup starts,
    then verifies the files. To resume an interrupted backup, run the same command again.
    """
    folder = folder.absolute()

    async def run() -> None:
        import trio

        import trimq
        from trimq.backup import archive, save
        from trimq.cli.stores import connect_to_stores

        begun = trio.current_time()
        with ExitStack() as bars:
            if not only_check:

                def begin(manifest: Manifest) -> Callable[[int], None]:
                    return bars.enter_context(progress("saving", manifest.messages))

                async with trimq.connect(namesrv) if store is None else connect_to_stores(store) as mq:
                    await save.save(mq, folder, topics, begin, accounts=accounts)
            bars.close()
            found = archive.load(folder)
            moved = bars.enter_context(progress("checking", found.messages if found else None))
            saved = await trio.to_thread.run_sync(save.check, folder, moved)
        seconds = trio.current_time() - begun
        if as_json:
            print_json({**asdict(saved), "seconds": round(seconds, 2)})
        else:
            echo(
                f"verified backup of {', '.join(saved.brokers)} from {saved.begun}: "
                f"{plural(saved.messages, 'message')} in {plural(saved.topics, 'topic')}, "
                f"{plural(saved.delayed, 'delayed message')}, {plural(saved.groups, 'consumer group')} "
                f"({saved.bytes / 1e6:,.1f} MB, {seconds:.1f} s)"
            )
            _report_parts(saved.schedules, saved.cuts, saved.accounts)
        _left_out("not included", saved.left_out, saved.waiting, saved.undecided, topics)
        if saved.expired:
            expired = plural(saved.expired, "message")
            fail(f"{expired} expired during the backup: increase retention, or back up more often")

    run_async(run)


@click.command("restore")
@_folder
@namesrv_option
@_topics
@click.option(
    "--broker",
    "brokers",
    multiple=True,
    metavar="OLD=NEW",
    help="Restore broker OLD to broker NEW. Repeatable.  [default: same names]",
)
@_rewind
@click.option("--accounts", is_flag=True, help="Also restore the accounts that the cluster is missing.")
@json_option
def restore(
    folder: Path,
    namesrv: str,
    topics: tuple[str, ...],
    brokers: tuple[str, ...],
    rewind: bool,
    accounts: bool,
    as_json: bool,
) -> None:
    """Restore the backup in FOLDER into a cluster that does not have its topics.

    Do not send to these topics during the restore. To resume an interrupted restore, run the same command again.
    """
    run_async(
        partial(_restore, folder, namesrv, topics, read_properties(brokers, "--broker"), rewind, accounts, as_json)
    )


async def _restore(
    folder: Path,
    namesrv: str,
    topics: tuple[str, ...],
    brokers: dict[str, str],
    rewind: bool,
    accounts: bool,
    as_json: bool,
) -> None:
    import trio

    import trimq
    from trimq.backup import restore as work

    begun = trio.current_time()
    with ExitStack() as bars:
        async with trimq.connect(namesrv) as mq:
            done = await work.restore(
                mq,
                folder,
                topics,
                brokers,
                lambda total: bars.enter_context(progress("restoring", total)),
                rewind=rewind,
                accounts=accounts,
            )
    seconds = trio.current_time() - begun
    _report_ahead(done.ahead)
    if done.deleted_accounts:
        echo(f"not restored: accounts deleted since the backup: {', '.join(done.deleted_accounts)}", err=True)
    _left_out("not restored", done.left_out, done.waiting, done.undecided, topics)
    if as_json:
        print_json({**asdict(done), "seconds": round(seconds, 2)})
        return
    before = f" ({done.before:,} already present)" if done.before else ""
    echo(
        f"restored {plural(done.messages, 'message')}{before} in {plural(done.topics, 'topic')}, "
        f"{plural(done.delayed, 'delayed message')}, and the offsets of "
        f"{plural(max(0, done.groups - len(done.ahead)), 'consumer group')} in {seconds:.1f} s"
    )
    _report_parts(done.schedules, done.cuts, done.accounts)


@click.command("mirror")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("-f", "--from", "source", metavar="HOST:PORT[;...]", help="Name server(s) of the source.")
@click.option(
    "--from-context", metavar="NAME", help="Connect to the source with the address, account and CA of a saved context."
)
@namesrv_option
@_topics
@click.option(
    "--broker",
    "brokers",
    multiple=True,
    metavar="OLD=NEW",
    help="Mirror broker OLD to broker NEW. Repeatable.  [default: same names]",
)
@_rewind
@click.option(
    "--until-quiet",
    "quiet_s",
    type=click.FloatRange(1.0),
    metavar="SECONDS",
    help="Exit once everything is copied and the source has been idle for this long.  [default: run until Ctrl-C]",
)
@click.option(
    "--accounts",
    is_flag=True,
    help="First copy the accounts that the destination is missing. Requires an admin account.",
)
@json_option
def mirror(
    file: Path,
    source: str | None,
    namesrv: str,
    topics: tuple[str, ...],
    brokers: tuple[str, ...],
    rewind: bool,
    quiet_s: float | None,
    accounts: bool,
    as_json: bool,
    from_context: str | None = None,
) -> None:
    """Continuously copy a running cluster to another, saving progress in FILE.

    A consumer group's offsets follow the source until the group has members at the destination. To cut over, stop the
    source's producers and consumers, wait for the mirror to finish, then start them against the destination. To resume
    an interrupted mirror, run the same command again.
    """
    pairs = read_properties(brokers, "--broker")
    if source is None and from_context is None:
        raise click.UsageError("Missing option '-f' / '--from', or '--from-context'.")
    connect = partial(_connect_source, source, from_context)
    run_async(partial(_mirror, file, connect, namesrv, topics, pairs, rewind, quiet_s, accounts, as_json))


def _connect_source(address: str | None, context: str | None) -> AbstractAsyncContextManager[Client]:
    import trimq

    if context is None:
        return trimq.connect(address)
    saved = Contexts.load().get(context)
    return trimq.connect(address or saved.namesrv, user=saved.user, secret=saved.secret, tls=saved.ca or False)


async def _mirror(
    file: Path,
    connect_source: Callable[[], AbstractAsyncContextManager[Client]],
    namesrv: str,
    topics: tuple[str, ...],
    brokers: dict[str, str],
    rewind: bool,
    quiet_s: float | None,
    accounts: bool,
    as_json: bool,
) -> None:
    import trimq
    from trimq.backup.accounts import mirror_accounts
    from trimq.backup.catalog import ACCOUNTS
    from trimq.backup.mirror import Mirror, Mirrored

    def report(now: Mirrored) -> None:
        echo(
            f"{plural(now.copied, 'message')} copied, {now.behind:,} remaining, {plural(now.groups, 'consumer group')}",
            err=True,
        )
        if now.trouble:
            echo(f"waiting for the source: {now.trouble}", err=True)

    if accounts:
        async with connect_source() as old, trimq.connect(namesrv) as new:
            copied = await mirror_accounts(old, new, file)
        kept = f"; left unchanged at the destination: {', '.join(copied.kept)}" if copied.kept else ""
        echo(f"{plural(len(copied.created), 'account')} copied{kept}", err=True)
        if copied.deleted:
            echo(f"not copied: accounts that the destination has deleted ({', '.join(copied.deleted)})", err=True)
    async with connect_source() as old, trimq.connect(namesrv) as new:
        done = await Mirror(old, new, file, topics, brokers, rewind=rewind).run(report, quiet_s)
    if accounts:
        done = replace(done, left_out=[part for part in done.left_out if part != ACCOUNTS])
    if as_json:
        print_json(asdict(done))
    else:
        echo(
            f"{plural(done.copied, 'message')} copied, offsets of {plural(done.groups, 'consumer group')} "
            f"synchronized{'' if done.refused_settings else ': ready to cut over'}"
        )
    _report_ahead(done.ahead)
    _left_out("not copied", done.left_out, done.waiting, done.undecided, topics)
    if done.unsettled_pops:
        echo("not copied: popped messages that are unacknowledged and still invisible", err=True)
    if done.waiting or done.undecided or done.unsettled_pops:
        echo("keep the source running, and run this command again to copy them once they are in their topics", err=True)
    if done.expired:
        fail(f"{plural(done.expired, 'message')} expired at the source before being copied")
    if refused := "; ".join(f"{group}: {reason}" for group, reason in done.refused_settings.items()):
        fail(f"the destination refuses the changed settings of consumer groups. {refused}")


def _report_ahead(groups: list[str]) -> None:
    if groups:
        echo(f"kept the higher offsets of {', '.join(groups)}: pass --rewind to move them back", err=True)


def _report_parts(schedules: int, savepoints: int, accounts: int) -> None:
    counts = {"schedule": schedules, "savepoint": savepoints, "account": accounts}
    if any(counts.values()):
        echo(f"with {', '.join(plural(count, name) for name, count in counts.items() if count)}")


def _left_out(what: str, parts: list[str], waiting: int, undecided: int, topics: tuple[str, ...]) -> None:
    from trimq.backup.catalog import SAVEPOINTS

    if parts:
        names = sorted("savepoints" if part == SAVEPOINTS else part for part in parts)
        echo(f"{what}: {', '.join(names)}", err=True)
    if waiting:
        echo(f"{what}: {plural(waiting, 'delayed message')}", err=True)
    if undecided:
        echo(f"{what}: up to {plural(undecided, 'message')} in open transactions", err=True)
    if topics:
        echo(
            f"{what}: push consumer retries and dead letters, redriven ones too, unless selected with -t %RETRY%GROUP"
            " and -t %DLQ%GROUP",
            err=True,
        )
