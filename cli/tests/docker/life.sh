#!/bin/sh
# A server with data. It logs its starts and signals, and follows the orders in /control/order.
# It needs $LOAD seconds to become healthy, and $SAVE seconds for its last write.

log() { echo "$NAME $1" >> /control/events; }
mounts() { for it in /data /extra; do grep -q " $it " /proc/mounts && echo $it; done; }
write() { for it in $(mounts); do touch "$it/$1.$NAME.$step"; done; }
stop() {
    log "$1"
    read -r step _ < /control/order
    sleep "${SAVE:-0}"
    write saved
    exit
}

trap 'stop SIGTERM' TERM
trap 'stop SIGUSR1' USR1
rm -f /tmp/loaded
(sleep "${LOAD:-0}"; touch /tmp/loaded) &
read -r _ done _ < /control/order
log start
while sleep 0.3; do
    read -r step number verb object < /control/order
    [ "$number" = "$done" ] && continue
    done=$number
    case $verb in
        write) write written;;
        crash) [ "$object" = "$NAME" ] && { log crash; exit 1; };;
    esac
    files=$(for it in $(mounts); do find "$it" -type f; done | sort | xargs)
    echo "$NAME $([ -e /tmp/checked ] && echo checked) $files" >> "/control/reports/$number"
done
