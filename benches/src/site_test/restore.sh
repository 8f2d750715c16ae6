#!/bin/sh
# Starts a queue without agents on the parts of the file `backup`, and prints the numbers of its jobs.
rm -rf parts
allot backup backup --verify > /dev/null
allot backup backup --extract parts > /dev/null
unset ALLOT_CREDENTIALS
export HOME="$PWD/parts" ALLOT_MASTER=127.0.0.1:6050
rm parts/batch/cluster
touch parts/batch/force-start
allot master --port 6050 --data parts/master > parts/master.log 2>&1 &
master=$!
allot batch --port 6618 --data parts/batch > parts/batch.log 2>&1 &
batch=$!
trap 'kill $batch $master; wait' EXIT
for _ in $(seq 100); do
    allot job list --all -o json > parts/jobs 2> /dev/null && break
    kill -0 $batch || { cat parts/batch.log >&2; exit 1; }
    sleep 0.3
done
allot job history --limit 1000000 -o json >> parts/jobs
grep -o '"cluster": *[0-9]*' parts/jobs | grep -o '[0-9]*$'
