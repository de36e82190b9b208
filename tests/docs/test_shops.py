"""The manual prints the files of the example projects, which `tests/frameworks` and `tests/interop` run."""

import pytest

from tests.docs.blocks import ROOT, Block

JOBS = Block("reference/django", "import os")
TASKS = Block("reference/django", "import logging")
VIEWS = Block("reference/django", "from django.db")
DJANGO_TEST = Block("reference/django", "import pytest")
LOGGING = Block("reference/django", "LOGGING")
FASTAPI = Block("reference/frameworks", "import os")
FASTAPI_TEST = Block("reference/frameworks", "import psycopg")

FILES = {
    "django_shop/shop/jobs.py": JOBS,
    "django_shop/orders/tasks.py": TASKS,
    "django_shop/orders/views.py": VIEWS,
    "django_shop/test_orders.py": DJANGO_TEST,
    "fastapi_shop/shop.py": FASTAPI,
    "fastapi_shop/test_shop.py": FASTAPI_TEST,
}


@pytest.mark.parametrize("name", FILES)
def test_the_manual_has_the_whole_file(name):
    assert FILES[name].text == (ROOT / "examples" / name).read_text(encoding="utf-8")


def test_the_manual_has_the_projects_logging():
    assert LOGGING.text in (ROOT / "examples/django_shop/shop/settings.py").read_text(encoding="utf-8")
