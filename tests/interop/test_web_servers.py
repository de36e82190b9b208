"""The blocking API in a Django project, under gunicorn and uWSGI."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path

import pytest

from tests.interop.environments import python_with
from tests.interop.helpers.frameworks import ROOT, WITHIN_S, until
from tests.support.ports import free_port
from trimq import Start, blocking
from trimq.standalone import BrokerThread

pytestmark = pytest.mark.interop

COMMON = ["gevent", "packaging", "django>=5,<7", "--editable", str(ROOT)]
REQUIREMENTS = {"gunicorn": "gunicorn", "uwsgi": "uwsgi", "old-uwsgi": "uwsgi==2.0.26"}
"""From 2.0.27 on, uWSGI always enables threads."""
APP = "tests.interop.helpers.web_app"

MASTER_WITHOUT_THREADS = "old-uwsgi --master"
ONE_AT_A_TIME = [
    "gunicorn -k sync",
    "gunicorn -k sync --preload",
    "uwsgi --master",
    "uwsgi --master --lazy-apps",
    "uwsgi --master --py-call-uwsgi-fork-hooks",
    "old-uwsgi --master --lazy-apps",
    "old-uwsgi --master --enable-threads",
]
CONCURRENT = [
    "gunicorn -k gthread --threads 4",
    "gunicorn -k gthread --threads 4 --preload",
    "gunicorn -k gevent",
    "gunicorn -k gevent --preload",
    "gunicorn -k gevent --preload --config tests/interop/helpers/patch_early.py",
    "uwsgi --master --threads 4",
    "uwsgi --master --gevent 20 --gevent-monkey-patch",
    "uwsgi --master --gevent 20 --gevent-early-monkey-patch --lazy-apps",
]


@contextmanager
def serving(server: str, namesrv: str, log: Path, at_import: str) -> Iterator[str]:
    """Run a web server with one worker, and yield its URL. It must stop in order."""
    name, *options = server.split()
    programs = python_with(REQUIREMENTS[name], *COMMON).parent
    port = free_port()
    if name == "gunicorn":
        command = [programs / "gunicorn", "--bind", f"127.0.0.1:{port}", f"{APP}:application"]
    else:
        command = [programs / "uwsgi", "--http-socket", f"127.0.0.1:{port}", "--module", APP, "--die-on-term"]
    environment = {**os.environ, "NAMESRV_ADDR": namesrv, "AT_IMPORT": at_import}
    environment |= {"HOME": str(log.parent), "XDG_RUNTIME_DIR": str(log.parent)}  # for gunicorn's control socket

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with (
        log.open("w") as output,
        subprocess.Popen(
            [*command, *options],
            cwd=ROOT,
            env=environment,
            stdout=output,
            stderr=output,
            start_new_session=True,
        ) as process,
    ):
        try:
            until(lambda: is_listening() or process.poll() is not None)
            yield f"http://127.0.0.1:{port}"
            process.terminate()
            status = 30 if server == "uwsgi" else 0  # without a master, it is that of a worker that was told to end
            assert process.wait(25) == status, "both servers kill a worker that hangs only after 30 s or more"
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            print(log.read_text())
    assert "Traceback" not in log.read_text()


def get(url: str) -> dict:
    with urllib.request.urlopen(url, timeout=WITHIN_S) as response:
        return json.load(response)


@pytest.mark.parametrize(
    ("server", "at_import"),
    [
        *product(ONE_AT_A_TIME + CONCURRENT, ["nothing", "shared"]),
        *product([MASTER_WITHOUT_THREADS], ["nothing", "block"]),
        ("uwsgi --master", "block"),
    ],
)
def test_views_send_and_query_also_in_a_replaced_worker(
    mq: BrokerThread, tmp_path: Path, server: str, at_import: str
) -> None:
    namesrv = mq.namesrv.replace("127.0.0.1", "localhost")
    with serving(server, namesrv, tmp_path / "log", at_import) as url:
        with ThreadPoolExecutor(4) as browsers:
            responses = list(browsers.map(get, [f"{url}/send/{number}" for number in range(20)]))
        assert [response["number"] for response in responses] == list(range(20))
        os.kill(responses[0]["pid"], signal.SIGKILL)
        until(lambda: not Path(f"/proc/{responses[0]['pid']}").exists())
        assert get(f"{url}/send/20")["pid"] != responses[0]["pid"]
        get(f"{url}/tell")
        assert get(f"{url}/listen") == {"heard": ["hello"]}
    with blocking.connect(mq.namesrv) as client, client.pull() as reader:
        assert sorted(job.json()["number"] for job in reader.iterate("mail")) == list(range(21))


@pytest.mark.parametrize("server", CONCURRENT)
def test_a_view_that_waits_holds_up_no_other(mq: BrokerThread, tmp_path: Path, server: str) -> None:
    with (
        ThreadPoolExecutor(1) as browser,
        serving(server, mq.namesrv, tmp_path / "log", "shared") as url,
        blocking.connect(mq.namesrv) as client,
        client.pop("listening", group="test", start=Start.FIRST) as listeners,
    ):
        listening = browser.submit(get, f"{url}/listen")
        listeners.get(timeout=WITHIN_S).ack()
        get(f"{url}/tell")
        assert listening.result() == {"heard": ["hello"]}


@pytest.mark.parametrize(
    ("server", "at_import", "advice"),
    [
        ("uwsgi --master", "shared", "--lazy-apps or --py-call-uwsgi-fork-hooks"),
        ("uwsgi --master", "block", None),
        ("uwsgi --master --lazy-apps", "shared", None),
        ("uwsgi --master --py-call-uwsgi-fork-hooks", "shared", None),
        ("uwsgi", "shared", None),
        ("old-uwsgi --master --lazy-apps", "nothing", "with --enable-threads"),
    ],
)
def test_uwsgi_gets_advice_only_where_an_option_is_missing(
    mq: BrokerThread, tmp_path: Path, server: str, at_import: str, advice: str | None
) -> None:
    with serving(server, mq.namesrv, tmp_path / "log", at_import) as url:
        get(f"{url}/send/1")
    warnings = [line for line in (tmp_path / "log").read_text().splitlines() if "uWSGI with --" in line]
    assert [advice in line for line in warnings] == ([True] if advice else [])
