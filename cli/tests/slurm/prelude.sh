# The functions of every case. A case prints only what Slurm and Allotment must agree on.
exec 2>&1 < /dev/null
CASES=$HOME/../cases
cd "$(mktemp -d "$HOME/case.XXXXXX")" || exit

# Waits until a command succeeds.
await() {
    for _ in $(seq 400); do
        "$@" && return
        sleep 0.1
    done
    echo "timed out: $*"
}
has_reason() { [ "$(squeue -h -j "$1" -o %r | sort -u)" = "$2" ]; }
idle() { [ -z "$(squeue -h)" ]; }
has_ended() {
    local states
    states=$(sacct -n -X -j "$1" -o State)
    [ -n "$states" ] && ! grep -qE 'PENDING|RUNNING|REQUEUED' <<< "$states" &&
        [ -z "$(squeue -h -j "$1" 2> /dev/null)" ]
}
finish() {
    local job
    for job; do await has_ended "$job"; done
    # Slurm's accounting lags.
    [ -z "$SLURM_CONF" ] || sleep 6
}
submit() { sbatch --parsable --mem-per-cpu 256 "$@"; }
outcome() { finish "$1"; sacct -n -X -P -j "$1" -o JobID,State,ExitCode | sort; }
# Prints a command, its output and its exit code.
show() { echo "\$ $*"; "$@"; echo "= $?"; }
# Error messages differ, because Allotment's name the fix.
status() { echo "\$ $*"; "$@" > /dev/null 2>&1; echo "= $?"; }
