# syntax=docker/dockerfile:1
# One image for the coordinator, the worker and the client:
#
#   docker build -f deploy/Dockerfile -t millrace .
#   docker run millrace coordinator --help
#
# Without --store, a coordinator or a run keeps its jobs in the user's home. Give that
# folder a volume (-v millrace:/var/lib/millrace), and `run --key NAME` is safe to restart.
# Programs that jobs run must be in the worker's image: build your own FROM this one.
# They run in the Landlock sandbox (docs/reference/security.md). The full one needs these options:
#
#   docker run --security-opt seccomp=unconfined --security-opt apparmor=unconfined \
#     --security-opt systempaths=unconfined millrace worker --sandbox on ...
FROM golang:1.26-bookworm AS build
RUN apt-get update \
 && apt-get install -y --no-install-recommends g++ \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY go.mod go.sum ./
RUN --mount=type=cache,target=/go/pkg/mod go mod download
COPY . .
RUN --mount=type=cache,target=/go/pkg/mod --mount=type=cache,target=/root/.cache/go-build \
    go build -trimpath -ldflags "-s -w" -o /out/millrace ./cmd/millrace

FROM debian:bookworm-slim
# DuckDB needs libstdc++. The certificates verify buckets and web servers. tini forwards
# signals and reaps orphaned processes. bubblewrap makes the sandboxes.
RUN apt-get update \
 && apt-get install -y --no-install-recommends bubblewrap ca-certificates libstdc++6 tini tzdata \
 && rm -rf /var/lib/apt/lists/* \
 && useradd --uid 10001 --user-group --home-dir /var/lib/millrace --create-home --shell /usr/sbin/nologin millrace
COPY --from=build /out/millrace /usr/local/bin/millrace
USER 10001:10001
WORKDIR /var/lib/millrace
# A coordinator's ports: 7400 for clients and workers, 7401 for gossip. A worker's gossip uses 7403.
EXPOSE 7400 7401/tcp 7401/udp
# SIGTERM drains a worker; a second one ends it at once.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/tini", "--", "/usr/local/bin/millrace"]
CMD ["--help"]
