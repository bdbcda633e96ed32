# syntax=docker/dockerfile:1
# Coordinator, worker and client in one image, as they are in one program:
#
#   docker build -f deploy/Dockerfile -t millrace .
#   docker run millrace coordinator --help
#
# The home of its user is where a coordinator or a run keeps its jobs unless
# --store says otherwise: give it a volume (-v millrace:/var/lib/millrace).
# With that, `run --key NAME` is safe to restart.
# Programs that jobs run must be in the worker's image: build your own FROM it. They
# run in sandboxes if the container may make some:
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
# libstdc++ is DuckDB's; certificates are for those who bring their own CA;
# tini hands signals on and buries what programs leave behind; bubblewrap is for
# their sandboxes.
RUN apt-get update \
 && apt-get install -y --no-install-recommends bubblewrap ca-certificates libstdc++6 tini \
 && rm -rf /var/lib/apt/lists/* \
 && useradd --uid 10001 --user-group --home-dir /var/lib/millrace --create-home --shell /usr/sbin/nologin millrace
COPY --from=build /out/millrace /usr/local/bin/millrace
USER 10001:10001
WORKDIR /var/lib/millrace
# 7400 clients and workers, 7401 gossip (TCP and UDP).
EXPOSE 7400 7401/tcp 7401/udp
# SIGTERM drains a worker; a second one ends it at once.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/bin/tini", "--", "/usr/local/bin/millrace"]
CMD ["--help"]
