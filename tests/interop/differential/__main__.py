"""`python -m tests.interop.differential HOME [apache|trimq]`, in a private network: records `HOME/result.json`.

With one side named, the other's transcript is kept from the last run.
"""

from __future__ import annotations

import json
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import grpc

from tests.interop.apache55 import BROKER, NAMESRV, PROXY, apache55
from tests.interop.differential import grpc_calls, remoting
from tests.interop.differential.transcript import Transcript
from tests.support.processes import local_cluster


def run_script(namesrv: str, broker: str, endpoint: str) -> Transcript:
    transcript: Transcript = {}
    with closing(remoting.Server(namesrv, transcript)) as first, closing(remoting.Server(broker, transcript)) as second:
        remoting.Script(first, second).run()
    with grpc.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)]) as channel:
        grpc_calls.Script(channel, endpoint, transcript).run()
    return transcript


def apache(home: Path) -> Transcript:
    with apache55(home, proxy=True, enablePropertyFilter="true", recallMessageEnable="true"):  # trimq's defaults
        return run_script(NAMESRV, BROKER, PROXY)


def trimq(home: Path) -> Transcript:
    with local_cluster(home / "cluster", groups=1, nodes=1) as cluster:
        broker = cluster.client_address(cluster.nodes[0], remoting.BROKER)
        return run_script(cluster.namesrv_address, broker, broker)


def main(home: Path, sides: list[str]) -> None:
    path = home / "result.json"
    for side in (apache, trimq):
        if not sides or side.__name__ in sides:
            with tempfile.TemporaryDirectory(dir=home) as folder:
                transcript = side(Path(folder))
            before = json.loads(path.read_text()) if path.exists() else {}
            path.write_text(json.dumps({**before, side.__name__: transcript}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
