"""The example project on SQLite. Django runs in other processes, because its settings would stay in this one."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from tests.cli.helpers.run import ready, running
from tests.frameworks.helpers.checks import check_in_django, django_shop
from trimq import blocking

pytestmark = pytest.mark.slow

SQLITE = 'DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}\n'
TEST_FILE = 'DATABASES["default"]["TEST"] = {"NAME": "test.db"}\n'
PLACE = "from django.test import Client; Client(SERVER_NAME='localhost').post('/orders', {'item': 'lamp', 'cents': 5})"


def test_the_cases_inside_a_project(tmp_path):
    check_in_django(sys.executable, django_shop(tmp_path, SQLITE + TEST_FILE), "django_cases")


def test_the_outbox_works_without_migrations(tmp_path):
    project = django_shop(tmp_path, SQLITE + TEST_FILE)
    check_in_django(sys.executable, project, "django_cases", "--no-migrations", "-k", "next_test or billed")


def test_a_database_in_memory_is_explained(tmp_path):
    project = django_shop(tmp_path, SQLITE)
    done = subprocess.run([sys.executable, "-m", "pytest"], cwd=project, capture_output=True, text=True, check=False)
    assert 'add "TEST": {"NAME": "test.db"}' in done.stdout


UNMARKED = """
from django.db import connection
from shop.jobs import app

def test_it(mq_app):
    mq_app(app, outbox=connection).drain()
"""


def test_a_test_without_a_database_leaves_the_real_outbox_alone(tmp_path):
    project = django_shop(tmp_path, SQLITE + TEST_FILE)
    for arguments in ["migrate"], ["shell", "-c", PLACE]:
        subprocess.run([sys.executable, "manage.py", *arguments], cwd=project, check=True)
    (project / "test_unmarked.py").write_text(UNMARKED)
    command = [sys.executable, "-m", "pytest", "test_unmarked.py"]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)
    with closing(sqlite3.connect(project / "shop.db")) as db:
        assert db.execute("SELECT count(*) FROM trimq_outbox").fetchall() == [(1,)]
    assert "Database access not allowed" in done.stdout


def test_the_commands_set_django_up_and_bill_an_order(mq, tmp_path, monkeypatch):
    project = django_shop(tmp_path, SQLITE)
    monkeypatch.setenv("NAMESRV_ADDR", mq.namesrv)
    for arguments in ["migrate"], ["shell", "-c", PLACE]:
        subprocess.run([sys.executable, "manage.py", *arguments], cwd=project, check=True)
    with running(project, "shop.jobs:app") as worker, running(project, "shop.jobs:app", command="relay"):
        ready(worker, r"shop-bill \(group shop-bill\); shop-write_receipt .*")
        line = worker.stderr.readline()
    with closing(sqlite3.connect(project / "shop.db")) as db:
        assert db.execute("SELECT order_id, cents FROM orders_bill").fetchall() == [(1, 5)]
    with blocking.connect() as client, client.pull() as reader:
        (job,) = reader.iterate("shop-bill")
    assert line == f"INFO orders.tasks [{job.id}] billed order 1\n"


def test_a_project_without_the_app_is_told_to_install_it(tmp_path):
    project = django_shop(tmp_path, SQLITE + "INSTALLED_APPS = ['orders']\n")
    with running(project, "shop.jobs:app") as worker:
        assert 'add "trimq.django" to INSTALLED_APPS' in worker.stderr.read()
