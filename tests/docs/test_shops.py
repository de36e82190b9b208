"""The manual prints the files of the example projects, which `tests/frameworks` and `tests/interop` run."""

import pytest

from tests.docs.blocks import ROOT, Block, blocks

LOGGING = Block("reference/django", "LOGGING")
FILES = {
    "django": [
        "shop/jobs.py",
        "shop/urls.py",
        "orders/models.py",
        "orders/tasks.py",
        "orders/views.py",
        "test_orders.py",
    ],
    "fastapi": ["shop.py", "test_shop.py"],
}


@pytest.mark.parametrize(("page", "name"), [(page, name) for page, names in FILES.items() for name in names])
def test_the_guide_has_the_whole_file(page, name):
    source = (ROOT / f"examples/{page}_shop" / name).read_text(encoding="utf-8")
    assert f"# {name}\n{source}" in blocks(f"docs/guide/{page}.md", "python")


def test_the_manual_has_the_projects_logging():
    assert LOGGING.text in (ROOT / "examples/django_shop/shop/settings.py").read_text(encoding="utf-8")
