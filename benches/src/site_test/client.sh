#!/bin/sh
# Submits jobs, spooled jobs, events or secrets, as its argument says, and records those that were accepted.
# With a second argument, it makes one attempt with that id.
# Each records its own run. The ledger `numbers` gets the queue's number of every accepted job.
export ALLOT_CREDENTIALS="$PWD/admin.pem"
shared=$PWD/shared

submit_jobs() {
    said=$(timeout 10 allot job run --cpus 0.1 --mem 32 -- /bin/sh -c "sleep 1; echo $n >> $shared/jobs.done") &&
        said=${said##* } && echo "${said%.}" >> shared/numbers
}

# The queue has the only copy of the script, and the job runs on the agent that never fails.
submit_spooled() {
    printf '#!/bin/sh\necho %s >> %s.started; sleep 2; echo %s >> %s.done\n' \
        "$n" "$shared/spooled" "$n" "$shared/spooled" > job.sh
    chmod +x job.sh
    said=$(timeout 10 condor/condor_submit -spool -terse spooled.sub) &&
        rm job.sh && echo "${said%%.*}" >> shared/numbers
}

submit_secrets() {
    echo "$n" | timeout 10 allot secret set "/ledger/$n" > /dev/null
}

submit_events() {
    timeout 10 allot function invoke record "$n" --async
}

n=${2:-1}
while :; do
    "submit_$1" && echo "$n" >> "shared/$1" && date +%s >> "shared/$1.times"
    [ $# = 1 ] || exit
    n=$((n + 1))
    sleep 1
done
