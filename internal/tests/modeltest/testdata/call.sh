#!/bin/bash
# Calls the test's service for one record. The test fills in the file with the port, and the version.
set -e
read -r port <"PORT_FILE"
exec 3<>"/dev/tcp/127.0.0.1/$port"
echo "$1 VERSION $TICKET $SEQUENCES_PROCESS" >&3
read -r answer <&3
echo "{\"id\": $1, \"answer\": $answer}"
