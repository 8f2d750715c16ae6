#!/bin/sh
# Submits jobs and events, and records those that were accepted. Each records its own run.
export ALLOT_CREDENTIALS="$PWD/admin.pem"
n=0
while n=$((n + 1)); do
    timeout 10 allot job run --cpus 0.1 --mem 32 -- /bin/sh -c "sleep 1; echo $n >> $PWD/shared/jobs.done" &&
        echo $n >> shared/jobs
    timeout 10 allot function invoke record $n --async && echo $n >> shared/events
    sleep 1.5
done
