"""The guide's programs and commands run, and print what it shows. `tests/interop/test_shops.py` follows FastAPI's."""

import re
import shutil
from contextlib import ExitStack

import pytest

from tests.docs.blocks import ROOT, blocks
from tests.docs.reader import STEP, Reader, matches

GUIDE = ROOT / "docs/guide"
IN_ORDER = re.findall(r"\]\(([\w-]+)\.md\)", (GUIDE / "README.md").read_text("utf-8").partition("In a hurry")[0])
WITHOUT_A_BROKER = {"getting-started", "cluster", "machine-failure"}
NEEDS = {"django": "curl", "deploying-workers": "curl"}


@pytest.fixture
def reader(tmp_path):
    with ExitStack() as stack:
        yield Reader(tmp_path, stack)


@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page in IN_ORDER if page not in {*WITHOUT_A_BROKER, "fastapi"}])
def test_a_page_with_a_broker(page, reader):
    if page in NEEDS and not shutil.which(NEEDS[page]):
        pytest.skip(f"needs {NEEDS[page]}")
    reader.start_broker()
    reader.follow(page)


@pytest.mark.slow
def test_getting_started(reader):
    reader.follow("getting-started")


@pytest.mark.long  # on a busy machine, `doctor` rightly finds a problem
@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_a_cluster_is_set_up_and_its_machine_replaced(reader):
    reader.follow("cluster")
    reader.follow("machine-failure")


def test_the_table_of_contents_has_every_page():
    assert {page.stem for page in GUIDE.glob("*.md")} == {*IN_ORDER, "README", "questions", "getting-started.zh"}


@pytest.mark.parametrize("page", IN_ORDER)
def test_a_page_starts_with_something_to_run_and_ends_with_the_reference(page):
    text = (GUIDE / f"{page}.md").read_text("utf-8")
    assert len(text[: STEP.search(text).start()].split()) < 80
    assert re.findall(r"(?m)^## .*", text)[-1] == "## In the reference"
    assert not [
        block for block in blocks(f"docs/guide/{page}.md", "console") if re.search(r"(?m)^\$.*\n\.\.\.\n(\$|\Z)", block)
    ]


def test_only_ids_times_and_addresses_may_differ():
    shown = "stored 6EC8E45C73E372E555681325B60DCFD3 at 127.0.0.1:9876, 2s ago\n...\nlag 1\n"
    printed = "stored A7FC008AD6A14666F79413279D6ADE89 at  127.0.0.1:40123, 15s ago\nmore\nlag 1\n"
    assert matches(shown, printed)
    for right, wrong in {"lag 1": "lag 0", "stored": "lost", "127.0.0.1": "127.0.0.2"}.items():
        assert not matches(shown, printed.replace(right, wrong))
    assert not matches(shown, printed + "an error\n")
    assert matches("n0 leader\nn1 follower", "n0 follower\nn1 leader")
    assert not matches("n0 leader\nn1 follower", "n0 follower\nn1 follower")
