#!/bin/sh
# Makes a paid call for one item: a number, or a file that holds one. The arguments are the sequence's folder, the
# version of the command, and the item.
id=$3
if [ -f "$3" ]; then read -r id <"$3"; fi
if [ "$2" -lt 0 ] || [ -e "$1/locks/$id" ]; then exit 1; fi
: >"$1/calls/$id.$$"
echo "{\"id\":$id,\"version\":$2}"
