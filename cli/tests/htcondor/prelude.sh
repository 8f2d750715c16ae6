# The functions that the cases use. `runner.py` sets STATE and TIMEOUT.
# C is the latest cluster. JOBS counts the submitted jobs.

JOBS=0
LOG=log

# Ends a case that cannot continue.
stop() {
    printf '$ stopped\n%s\n' "$*"
    exit 1
}

# await COMMAND...: waits until the command succeeds.
await() {
    local deadline=$((SECONDS + TIMEOUT))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || stop "timed out waiting for: $*"
        sleep "${PAUSE:-0.3}"
    done
}

# Names the observation that the following output belongs to.
label() {
    local word words=()
    for word; do
        [[ $C && ($word == "$C" || $word == "$C".*) ]] && word=C${word#"$C"}
        words+=("${word//$'\n'/\\n}")
    done
    printf '$ %s\n' "${words[*]}"
}

# show COMMAND...: compares stdout, the exit code, and whether a failure is explained on stderr.
show() {
    label "$@"
    "$@" >"$STATE/stdout" 2>"$STATE/stderr"
    local status=$?
    ${FILTER:-cat} <"$STATE/stdout"
    [[ -z $(tail -c1 "$STATE/stdout") || $FILTER ]] || echo " (no line end)"
    if ((status)); then
        echo "exit $status$([[ -s $STATE/stderr ]] && echo ', with a message')"
        cat "$STATE/stderr" >>"$STATE/messages"
    fi
}

# table COMMAND...: like `show`, for columns whose widths depend on the cluster's number.
table() { FILTER=squeezed show "$@"; }
squeezed() { awk 'NF { $1 = $1; print }'; }

# status COMMAND...: like `show`, without stdout.
status() { FILTER=true show "$@"; }

# sorted COMMAND...: like `show`, for lines in no particular order.
sorted() { FILTER=sort show "$@"; }

# quietly COMMAND...: runs a command that must succeed.
quietly() {
    "$@" >"$STATE/stdout" 2>>"$STATE/messages" || stop "$1 failed"
}

# Takes note of the clusters that the last command reported.
submitted() {
    local count cluster
    while read -r count cluster; do
        C=$cluster JOBS=$((JOBS + count))
        echo "$C" >>"$STATE/clusters"
    done < <(sed -n 's/^\([0-9]*\) job(s) submitted to cluster \([0-9]*\)\.$/\1 \2/p' "$STATE/stdout")
}

# submit ARGUMENT...: runs condor_submit.
submit() {
    quietly condor_submit "$@"
    submitted
}

# describe LINE...: writes default.sub, which runs probe.sh once unless the lines say otherwise.
describe() {
    printf '%s\n' 'executable = probe.sh' 'output = out' 'error = err' "log = $PWD/log" "$@" >default.sub
    grep -q '^queue' default.sub || echo queue >>default.sub
}

# start LINE...: submits such a job.
start() {
    describe "$@"
    submit default.sub
    [[ $* == *'log ='* ]] || await grep -q "^000 (0*$C\." log
}

# run LINE...: submits such a job and waits for it.
run() {
    start "$@"
    finish
}

# rejected LINE...: shows whether condor_submit accepts such a job.
rejected() {
    describe "$@"
    status condor_submit default.sub
    submitted
    rm -f log
}

# Waits until every job has terminated, is removed or is held.
finish() { await all_ended; }
all_ended() {
    awk -v jobs="$JOBS" '
        /^0(00|01|04|05|09|12|13) \(/ { last[$2] = $1 }
        END { for (job in last) ended += last[job] ~ /005|009|012/; exit ended < jobs }' "$LOG"
}

# event CODE [COUNT]: waits until the log has that many such events.
event() { await logged "$@"; }
logged() { (($(grep -c "^$1 (" "$LOG") >= ${2:-1})); }

# Releases the cluster and waits for it.
resume() {
    local before
    before=$(grep -c '^013 (' "$LOG")
    quietly condor_release "$C"
    event 013 $((before + 1))
    finish
}

# states STATUS...: waits until the cluster's jobs in the queue have these values of JobStatus.
states() { PAUSE=0.7 await has_states "$@"; }
has_states() { [[ $(condor_q "$C" -af JobStatus | xargs) == "$*" ]]; }

# recorded ATTRIBUTE...: shows them for the cluster's jobs, once all are in the history.
recorded() {
    PAUSE=0.7 await in_history
    sorted condor_history "$C" -af "$@"
}
in_history() { (($(condor_history "$C" -af ProcId | wc -l) >= JOBS)); }

# start_dag [OPTION...]: runs condor_submit_dag on $DAG.
DAG=w.dag
start_dag() {
    quietly condor_submit_dag "$@" "$DAG"
    submitted
}

# Waits until the DAG's own job has left the queue.
finish_dag() {
    await grep -Eq "^00[59] \(0*$C\." "$DAG.dagman.log"
    states
}

# dag [OPTION...]: runs the DAG to its end.
dag() {
    start_dag "$@"
    finish_dag
}

# expand FILE: shows the attribute Probe of each job that the file would submit. A rejected file
# submits none.
expand() {
    label jobs
    condor_submit -dry-run - "$1" >"$STATE/stdout" 2>>"$STATE/messages" &&
        sed -n 's/\\t/\t/g; s/^Probe *= *//p' "$STATE/stdout"
}
