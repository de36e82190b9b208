"""The Django and FastAPI projects of `examples/`, on PostgreSQL, with the manual's commands and Sentry's SDK."""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from tests.docs.blocks import Block
from tests.docs.reader import Reader
from tests.frameworks.helpers.checks import EXAMPLES, check_in_django, check_sentry, django_shop
from tests.frameworks.helpers.sentry import recording_sentry
from tests.interop.environments import python_with
from tests.interop.helpers.frameworks import ROOT, WITHIN_S, until
from tests.interop.helpers.postgres import Server, program
from tests.support.ports import free_port
from trimq import blocking

pytestmark = pytest.mark.interop

DJANGO_COMMANDS = Block("reference/django", "python manage.py migrate")
TASKS_SETTING = Block("reference/django", "TASKS")
A_DJANGO_TASK = Block("reference/django", "from django.tasks")
FASTAPI_COMMANDS = ["python shop.py", "trimq run shop:app", "uvicorn shop:api --port 8000"]

COMMON = ["psycopg[binary,pool]", "gunicorn", "uvicorn", "fastapi", "httpx", "pytest-django", "pytest-timeout"]
ORDERS = 30


def environment_of(django: str) -> Path:
    """Return an interpreter. The two have different major versions of Sentry's SDK too."""
    sentry, at_least = {"5.2": ("sentry-sdk==2.*", (3, 11)), "6": ("sentry-sdk==3.*", (3, 12))}[django]
    return python_with(f"django=={django}.*", sentry, *COMMON, "--editable", str(ROOT), at_least=at_least)


@pytest.fixture(scope="module", params=["5.2", "6"])
def python(request: pytest.FixtureRequest) -> Path:
    return environment_of(request.param)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    with closing(Server()) as server:
        names = {"PGHOST": "127.0.0.1", "PGPORT": str(server.port), "PGUSER": "shop", "PGDATABASE": "postgres"}
        for name, value in (names | {"DATABASE_URL": server.url}).items():
            monkeypatch.setenv(name, value)
        yield server


def sql(statement: str) -> list[str]:
    return subprocess.check_output([program("psql", "postgresql"), "-XAtc", statement], text=True).split()


@contextmanager
def deployed(python: Path, folder: Path, lines: list[str], **environment: str) -> Iterator[str]:
    """Run the first command to its end, and the others during the block. Yield the web server's address."""
    port = free_port()
    first, *others = (shlex.split(line.replace("8000", str(port))) for line in lines)
    options = {"cwd": folder, "env": os.environ | environment | {"PATH": str(python.parent)}}
    subprocess.run(first, check=True, **options)

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    def kill(process: subprocess.Popen) -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    with ExitStack() as stack:
        processes = []
        for words in others:
            processes.append(stack.enter_context(subprocess.Popen(words, start_new_session=True, **options)))
            stack.callback(kill, processes[-1])
        until(is_listening)
        yield f"http://127.0.0.1:{port}"
        for process in processes:
            process.terminate()
        assert {process.wait(60) for process in processes} <= {0, -signal.SIGTERM}


def call(url: str, order: dict | None = None, *, as_json: bool = False) -> dict:
    data = order and (json.dumps if as_json else urllib.parse.urlencode)(order).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"} if as_json else {})
    with urllib.request.urlopen(request, timeout=WITHIN_S) as response:
        return json.load(response)


def place_orders(url: str, cluster, server: Server, bills: str, *, as_json: bool) -> str:
    """Check that orders are billed through a failover and a restart. Return the job of one that cannot be."""
    jobs = []
    for cents in range(ORDERS):
        if cents == ORDERS // 3:
            until(lambda: sql(f"SELECT 1 FROM {bills}"))  # the worker has started
            cluster.kill("leader")
        if cents == 2 * ORDERS // 3:
            server.control("restart", "-l", "log", "-m", "fast")
        jobs.append(call(f"{url}/orders", {"item": "lamp", "cents": cents}, as_json=as_json)["job"])
    until(lambda: sql(f"SELECT cents FROM {bills} ORDER BY cents") == [str(each) for each in range(1, ORDERS)])
    with blocking.connect(cluster.namesrv) as mq, mq.pull() as reader:
        assert sorted(job.id for job in reader.iterate("shop-bill")) == sorted(jobs)
    return jobs[0]


def dead_jobs(events: list[dict]) -> list[tuple[str, str, str]]:
    found = [(each.get("tags", {}), each["exception"]["values"][-1]["value"]) for each in events]
    return [(tags.get("task"), tags.get("job_id"), error) for tags, error in found]


@pytest.mark.parametrize("web", ["gunicorn", "uvicorn"])
def test_the_django_shop(python, web, mq_cluster, server, tmp_path):
    lines = [line for line in DJANGO_COMMANDS.lines if "corn " not in line or line.startswith(web)]
    environment = {"NAMESRV_ADDR": mq_cluster.namesrv, "HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
    with (
        recording_sentry() as (dsn, events),
        deployed(python, django_shop(tmp_path), lines, SENTRY_DSN=dsn, **environment) as url,
    ):
        dead = place_orders(url, mq_cluster, server, "orders_bill", as_json=False)
        for number in 2, 3:
            assert call(f"{url}/orders/{number}/receipt") == {"receipt": f"lamp: 0.0{number - 1}"}
    assert dead_jobs(events) == [("shop-bill", dead, "nothing to bill")]


def test_the_fastapi_shop(python, mq_cluster, server):
    folder, environment = EXAMPLES / "fastapi_shop", {"NAMESRV_ADDR": mq_cluster.namesrv}
    with (
        recording_sentry() as (dsn, events),
        deployed(python, folder, FASTAPI_COMMANDS, SENTRY_DSN=dsn, **environment) as url,
    ):
        dead = place_orders(url, mq_cluster, server, "bills", as_json=True)
    assert dead_jobs(events) == [("shop-bill", dead, "nothing to bill")]


@pytest.mark.parametrize("page", ["django", "fastapi"])
def test_the_guides_page(page, python, server, tmp_path):
    with ExitStack() as stack:
        reader = Reader(tmp_path, stack, programs=python.parent)
        reader.start_broker()
        reader.follow(page)


def test_the_cases_inside_a_django_project(python, server, tmp_path):
    check_in_django(python, django_shop(tmp_path), "django_cases")


def test_the_cases_of_the_backend_for_django_tasks(server, tmp_path):
    settings = """
import trimq
TASKS["default"]["OPTIONS"].update(concurrency=1, retry=trimq.RetryPolicy(max_attempts=3))
"""
    check_in_django(environment_of("6"), django_shop(tmp_path, TASKS_SETTING.text + settings), "django_backend_cases")


ENQUEUE = """
import time
from orders.tasks import greet
result = greet.enqueue("Ada")
while not result.is_finished:
    time.sleep(0.05)
    result.refresh()
print(result.return_value)
"""


def test_a_worker_runs_the_manuals_django_task(mq, server, tmp_path, monkeypatch):
    monkeypatch.setenv("NAMESRV_ADDR", mq.namesrv)
    python, project = environment_of("6"), django_shop(tmp_path, TASKS_SETTING.text)
    (project / "orders/tasks.py").write_text(A_DJANGO_TASK.text)
    with subprocess.Popen([python.with_name("trimq"), "run", "shop.jobs:app"], cwd=project) as worker:
        try:
            command = [python, "manage.py", "shell", "-v0", "-c", ENQUEUE]
            assert subprocess.check_output(command, cwd=project, text=True, timeout=WITHIN_S) == "Hello, Ada\n"
        finally:
            worker.terminate()


RELAY = """
from django.db import connection
from trimq import Message, blocking, outbox
outbox.put(connection, Message(topic="sold", body=b"lamp"))
with blocking.connect() as mq, mq.outbox(connection) as relay:
    relay.drain(timeout=30)
assert relay.sent == 1
"""


def test_a_relay_takes_its_role_and_options_from_the_settings(python, mq, server, tmp_path, monkeypatch):
    monkeypatch.setenv("NAMESRV_ADDR", mq.namesrv)
    sql('CREATE ROLE "an owner"; CREATE SCHEMA own AUTHORIZATION "an owner"')
    sql('CREATE ROLE web LOGIN NOINHERIT IN ROLE "an owner"')
    options = {"assume_role": "an owner", "options": "-c search_path=own", "application_name": "it's \\ ours"}
    project = django_shop(tmp_path, f"DATABASES['default'].update(USER='web', OPTIONS={options!r})\n")
    for arguments in ["migrate"], ["shell", "-c", RELAY]:
        subprocess.run([python, "manage.py", *arguments], cwd=project, check=True)


def test_the_migration_adopts_an_outbox_with_its_rows(python, server, tmp_path):
    project = django_shop(tmp_path)
    put = "from django.db import connection as db; import trimq; from trimq import outbox; outbox.create(db)"
    put += "; outbox.put(db, trimq.Message(topic='sold', body=b'lamp'))"
    for arguments in ["shell", "-c", put], ["migrate"], ["migrate", "trimq", "zero"], ["migrate"]:
        subprocess.run([python, "manage.py", *arguments], cwd=project, check=True)
    assert sql("SELECT topic FROM trimq_outbox") == ["sold"]


def test_each_dead_job_is_one_sentry_event(python, mq):
    check_sentry(python, mq.namesrv, "asyncio")
