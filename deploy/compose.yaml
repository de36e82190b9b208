# docker compose -f deploy/compose.yaml up --build
#
# Two name servers and a Raft group of three. Programs in this network connect to trimq-namesrv-0.trimq-namesrv:9876:
#   docker compose -f deploy/compose.yaml run --rm broker-0 trimq send orders hello
# For outside clients, each broker needs a published port and a brokerIP1 that they can reach
# (docs/reference/operations.md, Addresses).

x-common: &common
  image: trimq
  pull_policy: never # namesrv-0 builds it
  restart: unless-stopped
  environment:
    NAMESRV_ADDR: trimq-namesrv-0.trimq-namesrv:9876;trimq-namesrv-1.trimq-namesrv:9876

x-namesrv: &namesrv
  <<: *common
  command: [trimq-namesrv, -p, "9876"]

x-broker: &broker
  <<: *common
  stop_grace_period: 60s
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:10919/readyz', timeout=3)"]
    interval: 5s
    timeout: 5s
    start_period: 60s

services:
  namesrv-0:
    <<: *namesrv
    pull_policy: build
    build: {context: .., dockerfile: deploy/Dockerfile}
    networks: {default: {aliases: [trimq-namesrv-0.trimq-namesrv]}}
  namesrv-1:
    <<: *namesrv
    networks: {default: {aliases: [trimq-namesrv-1.trimq-namesrv]}}
  broker-0:
    <<: *broker
    command: [trimq-broker, -c, /etc/trimq/trimq-0.conf]
    networks: {default: {aliases: [trimq-0.trimq]}}
    volumes: ["./kubernetes:/etc/trimq:ro", "broker-0:/var/lib/trimq"]
  broker-1:
    <<: *broker
    command: [trimq-broker, -c, /etc/trimq/trimq-1.conf]
    networks: {default: {aliases: [trimq-1.trimq]}}
    volumes: ["./kubernetes:/etc/trimq:ro", "broker-1:/var/lib/trimq"]
  broker-2:
    <<: *broker
    command: [trimq-broker, -c, /etc/trimq/trimq-2.conf]
    networks: {default: {aliases: [trimq-2.trimq]}}
    volumes: ["./kubernetes:/etc/trimq:ro", "broker-2:/var/lib/trimq"]

volumes:
  broker-0:
  broker-1:
  broker-2:
