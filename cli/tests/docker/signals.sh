#!/bin/sh
# An entrypoint with a worker. Both report the signals that they get.
# After a signal the entrypoint stops its worker with SIGUSR2, so the worker's lines come first.

if [ "$1" = worker ]; then
    for signal in HUP TERM USR1; do trap "echo worker.signal=$signal" $signal; done
    trap 'stop=1' USR2
    echo ready=yes
    until [ "$stop" ]; do sleep 0.1; done 2>/dev/null
    echo worker.stopped_by=entrypoint
    exit
fi

for signal in HUP INT QUIT TERM USR1; do trap "got=$signal" $signal; done
"$0" worker &
worker=$!
until [ "$got" ]; do sleep 0.1; done 2>/dev/null
# A signal for the whole container may still be on its way to the worker.
sleep 0.3
kill -USR2 $worker
wait $worker
echo "main.signal=$got"
exit 3
