"""Checks that run with the development packages, and with other versions and databases in `--interop`."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

from tests.frameworks.helpers.sentry import recording_sentry

HERE = Path(__file__).parent
EXAMPLES = HERE.parents[2] / "examples"


def check_sentry(python: str | Path, namesrv: str, loop: str) -> None:
    with recording_sentry() as (dsn, events):
        command = [python, "-P", HERE / "sentry_jobs.py", dsn, loop]
        ids = json.loads(subprocess.check_output(command, env={**os.environ, "NAMESRV_ADDR": namesrv}, timeout=120))
    expected = {
        "fails": ("charge", "KeyError", 2),
        "declined": ("charge", "DeadLetter", 1),
        "stated": ("charge", "a job of charge is dead: by a call", 1),
        "one": ("plain", "KeyError", 2),
        "two": ("plain", "KeyError", 2),
        "late": ("slow", "TimeoutError", 2),
        "stuck": ("stubborn", "TimeoutError", 1),
        "pushed": ("events", "KeyError", 2),
    }
    assert sorted(event["tags"]["job_id"] for event in events) == sorted(ids[name] for name in expected)
    for name, (task, error, attempt) in expected.items():
        (event,) = (each for each in events if each["tags"]["job_id"] == ids[name])
        assert event["tags"] == {"task": task, "job_id": ids[name], f"saw_{name}": "yes"}
        assert (event.get("message") or event["exception"]["values"][-1]["type"]) == error
        assert event["contexts"]["job"]["attempt"] == attempt
        assert [crumb["message"] for crumb in event["breadcrumbs"]["values"]] == [name]


def django_shop(folder: Path, settings: str = "") -> Path:
    """Copy the example project, with further settings."""
    shutil.copytree(EXAMPLES / "django_shop", project := folder / "project")
    with (project / "shop/settings.py").open("a") as file:
        file.write(settings)
    return project


def check_in_django(python: str | Path, project: Path, cases: str, *options: str) -> None:
    """Run the project's own test, and a file of cases, with pytest-django."""
    shutil.copy(HERE / f"{cases}.py", project / "test_cases.py")
    subprocess.run([python, "-m", "pytest", "-q", "--timeout=120", *options], cwd=project, check=True)
