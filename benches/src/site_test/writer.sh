#!/bin/sh
# Appends numbered records to a volume, and then to a ledger outside it.
# Arguments: the volume, the ledger, and how many more records to write after SIGTERM.
set -eu
read -r writer < /proc/sys/kernel/random/uuid
n=0 last=
trap 'last=${last:-$((n + $3))}' TERM
until [ "$last" ] && [ "$n" -ge "$last" ]; do
    n=$((n + 1))
    echo "$writer $n" >> "$1/${2##*/}.data"
    echo "$writer $n" >> "$2"
    sleep 0.5 || true
done
