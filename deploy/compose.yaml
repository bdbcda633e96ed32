# A cluster of containers on one machine. In the folder that has your data:
#
#   docker compose -f PATH/TO/deploy/compose.yaml up --scale worker=3
#   millrace submit --server 127.0.0.1:7400 --wait 'SELECT count(*) FROM input' '*.csv'
#
# Run the first command with another number to add or drain workers.
#
# The cluster has no TLS, so the port is published only on 127.0.0.1. Every user of this machine
# can run programs in the workers, and read your folder. For a cluster that others share, see
# docs/guides/operations.md#share-a-cluster.
name: millrace

x-program: &program
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  restart: unless-stopped

services:
  coordinator:
    <<: *program
    command: [coordinator, --insecure, "--listen=0.0.0.0:7400", --store=store]
    ports: ["127.0.0.1:7400:7400"]
    volumes: ["home:/var/lib/millrace"]

  worker:
    <<: *program
    # Only the container confines programs. For a sandbox as well, see the head of the Dockerfile.
    command: [worker, --insecure, "--join=coordinator:7401", "--data-root=${PWD}:ro", "--allow-command=*", --sandbox=off]
    # The folder has the same path as outside, because jobs name files by their absolute paths.
    # The image's user, 10001, must be able to read it.
    volumes: ["${PWD}:${PWD}:ro"]
    depends_on: [coordinator]
    # A worker takes its slots and its memory limit from these.
    cpus: 2
    mem_limit: 2g
    # A drain takes up to 30 s, and exit handlers may take another 30 s.
    stop_grace_period: 75s

volumes:
  home:
