"""`trimq backup`, `restore`, `mirror`: a cluster's messages, topics, groups and offsets into files, back, and over."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from trimq.cli.output import echo, fail, json_option, namesrv_option, print_json, progress, read_properties, run_async

if TYPE_CHECKING:
    from trimq.backup.archive import Manifest

__all__ = ["backup", "mirror", "restore"]

_folder: Callable[[Any], Any] = click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
_topics: Callable[[Any], Any] = click.option(
    "-t", "--topic", "topics", multiple=True, help="Only this one. Repeatable."
)
_rewind: Callable[[Any], Any] = click.option(
    "--rewind", is_flag=True, help="Also move consumer groups back that are further ahead at the destination."
)


@click.command("backup")
@_folder
@namesrv_option
@_topics
@click.option(
    "--check", "only_check", is_flag=True, help="Only read the backup in FOLDER, and say whether it is whole."
)
@click.option("--accounts", is_flag=True, help="Also save the accounts, with their secrets. Needs an admin.")
@json_option
def backup(
    folder: Path, namesrv: str, topics: tuple[str, ...], only_check: bool, accounts: bool, as_json: bool
) -> None:
    """Save messages, topics, consumer groups, offsets, schedules and cuts of a running cluster to FOLDER.

    What there is when it begins is saved, and then read once more. After an interruption the same command goes on.
    """

    async def run() -> None:
        import trio

        import trimq
        from trimq.backup import archive, save

        begun = trio.current_time()
        with ExitStack() as bars:
            if not only_check:

                def begin(manifest: Manifest) -> Callable[[int], None]:
                    return bars.enter_context(progress("saving", manifest.messages))

                async with trimq.connect(namesrv) as mq:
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
                f"{saved.messages:,} messages of {saved.topics} topics at {', '.join(saved.brokers)},"
                f" {saved.delayed:,} delayed ones, and where {saved.groups} consumer groups stood"
                f" at {saved.begun}, are whole: {saved.bytes / 1e6:,.1f} MB, {seconds:.1f} s"
            )
            _report_parts(saved.schedules, saved.cuts, saved.accounts)
        _left_out("not in it", saved.left_out, saved.waiting, saved.undecided, topics)
        if saved.expired:
            fail(f"{saved.expired:,} messages expired before they were read: keep more, or save more often")

    run_async(run)


@click.command("restore")
@_folder
@namesrv_option
@_topics
@click.option(
    "--broker", "brokers", multiple=True, metavar="OLD=NEW", help="NEW takes over from OLD.  [default: the same names]"
)
@_rewind
@click.option("--accounts", is_flag=True, help="Also add the backup's accounts that the cluster lacks.")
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
    """Bring the backup in FOLDER into a cluster that does not have its topics.

    After an interruption the same command goes on. Nobody else may send to these topics meanwhile.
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
        echo(f"not restored: the accounts {', '.join(done.deleted_accounts)}, which were deleted since", err=True)
    _left_out("not restored", done.left_out, done.waiting, done.undecided, topics)
    if as_json:
        print_json({**asdict(done), "seconds": round(seconds, 2)})
        return
    before = f" ({done.before:,} were there)" if done.before else ""
    echo(
        f"{done.messages:,} messages{before} of {done.topics} topics, {done.delayed:,} delayed ones,"
        f" and {max(0, done.groups - len(done.ahead))} consumer groups where they stood: {seconds:.1f} s"
    )
    _report_parts(done.schedules, done.cuts, done.accounts)


@click.command("mirror")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("-f", "--from", "source", required=True, metavar="HOST:PORT[;...]", help="Name server(s) of the source.")
@namesrv_option
@_topics
@click.option(
    "--broker", "brokers", multiple=True, metavar="OLD=NEW", help="NEW takes over from OLD.  [default: the same names]"
)
@_rewind
@click.option(
    "--until-quiet",
    "quiet_s",
    type=click.FloatRange(1.0),
    metavar="SECONDS",
    help="End when everything is copied and nothing has come for so long.  [default: go on until Ctrl-C]",
)
@click.option("--accounts", is_flag=True, help="First copy the accounts that the destination lacks. Needs an admin.")
@json_option
def mirror(
    file: Path,
    source: str,
    namesrv: str,
    topics: tuple[str, ...],
    brokers: tuple[str, ...],
    rewind: bool,
    quiet_s: float | None,
    accounts: bool,
    as_json: bool,
) -> None:
    """Copy a running cluster into another one and go on with what comes; FILE remembers how far it is.

    Consumer groups are put where they stand at the source until they have members here. To switch: stop the producers
    and consumers of the source, wait for the end, start them here. After an interruption the same command goes on.
    """
    pairs = read_properties(brokers, "--broker")
    run_async(partial(_mirror, file, source, namesrv, topics, pairs, rewind, quiet_s, accounts, as_json))


async def _mirror(
    file: Path,
    source: str,
    namesrv: str,
    topics: tuple[str, ...],
    brokers: dict[str, str],
    rewind: bool,
    quiet_s: float | None,
    accounts: bool,
    as_json: bool,
) -> None:
    import trimq
    from trimq.backup.accounts import copy_accounts
    from trimq.backup.catalog import ACCOUNTS
    from trimq.backup.mirror import Mirror, Mirrored

    def report(now: Mirrored) -> None:
        echo(f"{now.copied:,} messages copied, {now.behind:,} to come, {now.groups} consumer groups", err=True)
        if now.trouble:
            echo(f"waiting for the source: {now.trouble}", err=True)

    if accounts:
        async with trimq.connect(source) as old, trimq.connect(namesrv) as new:
            copied = await copy_accounts(old, new)
        kept = f"; left as they are at the destination: {', '.join(copied.kept)}" if copied.kept else ""
        echo(f"{len(copied.created):,} accounts copied{kept}", err=True)
    async with trimq.connect(source) as old, trimq.connect(namesrv) as new:
        done = await Mirror(old, new, file, topics, brokers, rewind=rewind).run(report, quiet_s)
    if accounts:
        done = replace(done, left_out=[part for part in done.left_out if part != ACCOUNTS])
    if as_json:
        print_json(asdict(done))
    else:
        echo(f"{done.copied:,} messages copied, and {done.groups} consumer groups stand where they stood: switch now")
    _report_ahead(done.ahead)
    _left_out("not copied", done.left_out, done.waiting, done.undecided, topics)
    if done.unsettled_pops:
        echo("not copied: popped messages that were not acknowledged, until their invisible time ends", err=True)
    if done.waiting or done.undecided or done.unsettled_pops:
        echo("keep the source running: the same command copies them once they are in their topics", err=True)
    if done.expired:
        fail(f"{done.expired:,} messages expired at the source before they were copied")


def _report_ahead(groups: list[str]) -> None:
    if groups:
        echo(f"kept the higher offsets of {', '.join(groups)}: --rewind moves them back", err=True)


def _report_parts(schedules: int, cuts: int, accounts: int) -> None:
    counts = {"schedules": schedules, "cuts": cuts, "accounts": accounts}
    if any(counts.values()):
        echo(f"with {', '.join(f'{count:,} {name}' for name, count in counts.items() if count)}")


def _left_out(what: str, parts: list[str], waiting: int, undecided: int, topics: tuple[str, ...]) -> None:
    if parts:
        echo(f"{what}: {', '.join(parts)}", err=True)
    if waiting:
        echo(f"{what}: {waiting:,} messages that wait for their time", err=True)
    if undecided:
        echo(f"{what}: up to {undecided:,} messages of undecided transactions", err=True)
    if topics:
        echo(
            f"{what}: retries of push consumers and dead letters, unless -t names %RETRY%GROUP and %DLQ%GROUP", err=True
        )
