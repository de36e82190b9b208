#!/usr/bin/env bash
# Measure trimq and other brokers on this machine, side by side.
#
#   bench/run.sh --all                  every row, written to docs/reference/performance.md
#   bench/run.sh --row "one by one"     matching rows; --peer NATS selects those that compare with one broker
#   bench/run.sh --peer trimq           the cost of accounts, TLS and running without the compiled modules
#   bench/run.sh --scale                memory and latency with a backlog of 10 million messages
#   bench/run.sh --quiet                the entries of a job, and the CPU time of an idle node
#   bench/run.sh --growth               costs with ten times the usual objects; --kind leases builds only those
#   bench/run.sh --churn 60             memory while clients, topics and groups come and go for 60 minutes
#   bench/run.sh --compare main .       two commits (`.`: the working tree) or two settings key=value
#
# RabbitMQ and Redis come from the system's packages (rabbitmq-server, redis-server). Kafka and RocketMQ need java and mvn.
set -eu
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/setup-venv.sh
setup_venv dev
.venv/bin/python -c 'import psutil, nats, confluent_kafka, celery, dramatiq, taskiq_redis, arq' 2>/dev/null ||
  .venv/bin/python -m pip install -qq --disable-pip-version-check --editable '.[bench]' ||
  echo "Some brokers' clients could not be installed. Their rows will be reported as not measured." >&2
case " $* " in
  *" --compare "* | *" --scale "* | *" --quiet "* | *" --growth "* | *" --churn"*) exec .venv/bin/python -m bench "$@" ;;
esac
.venv/bin/python -m bench.peers.java
# RocketMQ listens on all interfaces, so run in a network namespace that has only loopback.
alone=(unshare --user --map-root-user --net -- sh -c 'ip link set lo up && exec "$@"' -)
"${alone[@]}" true 2>/dev/null || alone=()
exec "${alone[@]}" .venv/bin/python -m bench "$@"
