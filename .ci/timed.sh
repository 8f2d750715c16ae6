#!/usr/bin/env bash
# Runs one test, and appends its seconds, CPU seconds, crate and name to $ALLOT_TEST_TIMES.
# The CPU time omits processes that the test does not wait for.
#
#   timed.sh BINARY --exact NAME ARGUMENT...
[ "${2:-}" = --exact ] || exec "$@"
TIMEFORMAT='%R %U %S'
exec 3>&1 4>&2
measured=$({ time "$@" >&3 2>&4 3>&- 4>&-; } 2>&1)
status=$?
# The shell reports a fatal signal before the times, which have three decimals.
measured=${measured##*$'\n'}
read -r real user system <<< "${measured//[.,]/}"
cpu=$((10#$user + 10#$system))
printf '%d.%03d\t%d.%03d\t%s\t%s\n' $((10#$real / 1000)) $((10#$real % 1000)) $((cpu / 1000)) $((cpu % 1000)) \
    "${PWD##*/}" "$3" >> "$ALLOT_TEST_TIMES"
exit $status
