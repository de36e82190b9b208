#!/usr/bin/env bash
# Measure trimq and other brokers on this machine, side by side.
#
#   bench/run.sh --all                  every row, written to docs/performance.md
#   bench/run.sh --row "one by one"     some rows;  --peer NATS: those beside one broker
#   bench/run.sh --peer trimq           what accounts, TLS and a missing compiler cost
#   bench/run.sh --scale                memory and latency with a backlog of 10 million messages
#   bench/run.sh --compare main .       two commits (`.`: the working tree) or two settings key=value
#
# RabbitMQ comes from the system's packages (apt install rabbitmq-server), Kafka and RocketMQ need java and mvn.
set -eu
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/setup-venv.sh
setup_venv dev
.venv/bin/python -c 'import psutil, nats, confluent_kafka, celery' 2>/dev/null ||
  .venv/bin/python -m pip install -qq --disable-pip-version-check --editable '.[bench]' ||
  echo "Not every broker's client could be installed; what is missing is left out and named." >&2
case " $* " in
  *" --compare "* | *" --scale "*) exec .venv/bin/python -m bench "$@" ;;
esac
.venv/bin/python -m bench.peers.java
# The run gets a network of its own in which there is only loopback: RocketMQ listens on every address.
alone=(unshare --user --map-root-user --net -- sh -c 'ip link set lo up && exec "$@"' -)
"${alone[@]}" true 2>/dev/null || alone=()
exec "${alone[@]}" .venv/bin/python -m bench "$@"
