# docker build -f deploy/Dockerfile -t trimq .
# docker run trimq trimq-namesrv          docker run -v data:/var/lib/trimq -v conf:/etc/trimq trimq trimq-broker -c /etc/trimq/a.conf
FROM python:3.13-slim AS build
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev && rm -rf /var/lib/apt/lists/*
COPY . /source
# The commit for `trimq --version`: --build-arg TRIMQ_COMMIT=$(git rev-parse HEAD)
ARG TRIMQ_COMMIT=""
RUN pip wheel --no-cache-dir --wheel-dir /wheels "/source[s3]"

FROM python:3.13-slim
# hadolint ignore=DL3013
RUN --mount=type=bind,from=build,source=/wheels,target=/wheels \
    pip install --no-cache-dir --no-index --find-links /wheels "trimq[s3]" \
    && useradd --uid 10001 --create-home trimq \
    && install -d -o trimq /var/lib/trimq
USER 10001
VOLUME /var/lib/trimq
# Broker: VIP channel, clients, WebSocket, health and metrics, replication. Name server: clients, WebSocket.
EXPOSE 10909 10911 10915 10919 40911 9876 9880
STOPSIGNAL SIGTERM
CMD ["trimq", "--help"]
