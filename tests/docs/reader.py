"""Follows a page of the guide as its reader would, and compares what is printed with what the page shows.

| block or comment | what the reader does |
|---|---|
| `python`, starting with `# NAME` | saves it as that file; with `# NAME, at the end`, appends it |
| `diff` | makes that change in the one saved file that has the old lines |
| `console` | runs each `$` command. A server keeps running, and replaces an earlier one with the same command |
| `console` without a command | looks for each of its lines in the terminals of the servers |
| `pycon` | types each statement into one interpreter, which is restarted when a file changes |
| `<!-- test: kill COMMAND -->` | kills that server |

In an output, `...` stands for anything. Ids, times, ports and the like may differ: see `VARYING`.
"""

from __future__ import annotations

import doctest
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.docs.blocks import ROOT
from tests.support.ports import free_port

WITHIN_S = 120
STEP = re.compile(r"^```(\w+)\n(.*?)^```$|^<!-- test: (\w+) (.*?) -->$", re.DOTALL | re.MULTILINE)
SERVER = re.compile(r"trimq (standalone|run|relay|node|console|machine replace)|python manage.py runserver|uvicorn")
QUERY = re.compile(r"trimq (doctor|cluster status|\w+ (list|show)|admin \w+List)|curl -s (?!-d)|python manage.py shell")
"""Commands that change nothing. They are repeated until the cluster has got as far as the page."""
LOGGED_ERROR = re.compile(r"(?m)^  [\w.]+: (.*)$")
"""The last line of a traceback in a log. A server may only have those that the page shows."""
VARYING = {
    r"^.* WARNING broker[.:].*": "",  # about this machine, as when it has no compiler
    r"\b[0-9A-F]{32}\b": "ID",
    r"(?<=^secret) +\S+": "SECRET",
    r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d[\d,.+:]*( [A-Z]{3,5}\b)?": "TIME",
    r"\b\d+(\.\d+)? ?(m?s|m|h|MB)\b( \d+[sm]\b)?": "AMOUNT",
    r"\b127(\.\d+){2}\.(\d+)(:\d+)?": r"HOST\2",
    r"\bpid \d+|\S+@\d+#\w+": "PROCESS",
    r"(?<![\w.:/])(~|/home|/tmp)/\S*/": "FOLDER/",
    r"(?<=queue )\d+(?=, offset)|(?<=[ae]:)\d+(?=@)": "QUEUE",
    r"\b(leader|follower)\b": "ROLE",
    r"(?<=killed )n\d|n\d(?= leads)": "NODE",
    r"(?<=\d) +\d+\.\d\b(?= +[\dA])": " RATE",
    r"[ \t]+": " ",
}
"""What differs between two runs."""

INTERPRETER = """
import contextlib, io, json, sys, traceback
names = {"__name__": "__main__"}
for line in sys.stdin:
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        try:
            exec(compile(json.loads(line), "<stdin>", "single"), names)
        except Exception:
            traceback.print_exc(file=printed)
    print(json.dumps(printed.getvalue()), flush=True)
"""


def comparable(text: str) -> str:
    for pattern, replacement in VARYING.items():
        text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
    return "".join(f"{line.strip()}\n" for line in text.splitlines() if line.strip())


def matches(shown: str, printed: str) -> bool:
    if "..." not in shown and shown.count("leader") != printed.count("leader"):
        return False  # any node may lead, but one must
    return doctest.OutputChecker().check_output(
        comparable(shown).replace("...\n", "..."), comparable(printed), doctest.ELLIPSIS
    )


@dataclass
class Server:
    process: subprocess.Popen
    log: Path

    def stop(self, how: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, how)
        self.process.wait(WITHIN_S)


class Reader:
    """Has a home folder, a terminal and an interpreter. Its servers get free ports and loopback addresses."""

    def __init__(self, home: Path, stack: ExitStack, programs: Path = Path(sys.executable).parent) -> None:
        self.folder = home / "shop"
        self.folder.mkdir()
        self._home, self._stack, self._python = home, stack, programs / "python"
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
        self._environment |= {"HOME": str(home), "PATH": f"{programs}:{os.environ['PATH']}", "NO_PROXY": "*"}
        self._environment |= {"PYTHONUNBUFFERED": "1", "PYTHONDONTWRITEBYTECODE": "1", "COLUMNS": "120"}
        self._own = {
            r"127\.0\.0\.(?=\d\b(?!:(8000|8976)))": f"127.{random.randrange(1, 255)}.{random.randrange(255)}.",
            r"\b8000\b": str(free_port()),
            r"\b8976\b": str(free_port()),
            r"trimq (standalone|console)": r"\g<0> --port 0",
            r"trimq cluster up": r"\g<0> --base-port 0",
        }
        self._servers: dict[str, Server] = {}
        self._interpreter: subprocess.Popen | None = None
        self._saved: set[Path] = set()
        stack.callback(self._close_interpreter)

    def start_broker(self) -> None:
        self._serve("trimq standalone --dir data", "ready: ...\nconsole: ")

    def follow(self, page: str) -> None:
        actions = {
            "python": self._save,
            "diff": self._edit,
            "console": self._type,
            "pycon": self._type_python,
            "kill": lambda command: self._servers.pop(command).stop(signal.SIGKILL),
        }
        text = (ROOT / f"docs/guide/{page}.md").read_text("utf-8")
        for language, block, verb, argument in STEP.findall(text):
            if language not in ("text", "sh"):
                actions[language or verb](block or argument)
        logs = "".join(log.read_text() for log in self._home.glob("*.log"))
        assert not [error for error in LOGGED_ERROR.findall(logs) if error not in text], logs

    # Files

    def _save(self, block: str) -> None:
        heading, _, text = block.partition("\n")
        name, appended = re.fullmatch(r"# ([\w./]+)(, at the end)?", heading).groups()
        path = self.folder / name
        path.write_text(path.read_text() + "\n" + text if appended else block)
        self._saved.add(path)
        self._close_interpreter()

    def _edit(self, diff: str) -> None:
        lines = diff.splitlines(keepends=True)
        old, new = ("".join(line[1:] for line in lines if line[0] != other) for other in "+-")
        (path,) = [each for each in self._saved if old in each.read_text()]
        path.write_text(path.read_text().replace(old, new))
        self._close_interpreter()

    # The terminal

    def _type(self, block: str) -> None:
        later, *commands = re.split(r"(?m)^\$ ", block)
        for line in later.splitlines():
            self._until("the servers", f"...\n{line}\n...", self._logs)
        for each in commands:
            command, _, shown = each.partition("\n")
            if SERVER.match(command):
                self._serve(command, shown)
            elif QUERY.match(command):
                self._until(command, shown, lambda command=command: self._run(command))
            else:
                self._expect(command, shown, self._run(command))

    def _as_run(self, command: str) -> str:
        for written, own in self._own.items():
            command = re.sub(written, own, command)
        return command

    def _run(self, command: str) -> str:
        if command.startswith("trimq cluster up"):
            self._stack.callback(self._run, "trimq cluster wipe")
        variables = self._home / "variables"
        done = subprocess.run(
            ["bash", "-c", f"{self._as_run(command)}\nstatus=$?; env -0 > {variables}; exit $status"],
            cwd=self.folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=WITHIN_S,
            check=False,
        )
        self._environment = dict(each.split("=", 1) for each in variables.read_text().split("\0")[:-1])
        self._take_note(done.stdout)
        if done.returncode and not re.search(r"(?m)^unhealthy: |^\d+ failed in", done.stdout):
            return f"exit status {done.returncode}\n{done.stdout}\nexit status {done.returncode}"
        return done.stdout

    def _serve(self, command: str, shown: str) -> None:
        if command in self._servers:
            self._servers.pop(command).stop(signal.SIGINT)
        log = self._home / f"{time.monotonic_ns()}.log"
        with log.open("w") as file:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {self._as_run(command)}"],
                cwd=self.folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self._servers[command] = server = Server(process, log)
        self._stack.callback(server.stop, signal.SIGKILL)
        self._until(command, f"{shown}...", log.read_text)
        self._take_note(log.read_text())

    def _logs(self) -> str:
        return "".join(server.log.read_text() for server in self._servers.values())

    def _take_note(self, printed: str) -> None:
        """Use the address or secret that a command has printed, in place of the page's."""
        if address := re.search(r"(?m)^(?:ready: )?name server ([\d.:]+)", printed):
            self._environment["NAMESRV_ADDR"] = address[1]
        if secret := re.search(r"(?m)^secret +(\S+)", printed):
            self._own[r"TRIMQ_SECRET=\S+"] = f"TRIMQ_SECRET={secret[1]}"

    # The interpreter

    def _type_python(self, block: str) -> None:
        if self._interpreter is None:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            command = [self._python, "-c", INTERPRETER]
            self._interpreter = subprocess.Popen(command, cwd=self.folder, env=self._environment, **pipes)
        for example in doctest.DocTestParser().get_examples(block):
            print(json.dumps(example.source), file=self._interpreter.stdin, flush=True)
            self._expect(example.source, example.want, json.loads(self._interpreter.stdout.readline()))

    def _close_interpreter(self) -> None:
        if self._interpreter is not None:
            with self._interpreter:
                self._interpreter.kill()
            self._interpreter = None

    # Comparing

    def _until(self, what: str, shown: str, read: Callable[[], str]) -> None:
        deadline = time.monotonic() + WITHIN_S
        while not matches(shown, printed := read()) and time.monotonic() < deadline:
            time.sleep(0.1)
        self._expect(what, shown, printed)

    def _expect(self, what: str, shown: str, printed: str) -> None:
        assert matches(shown, printed), f"{what}\n--- the page shows\n{shown}\n--- but it printed\n{printed}"
