loop='touch started.$SLURM_JOB_ID; while :; do sleep 0.1 & wait; done'
start() { job=$(submit "$@"); await test -e "started.$job"; }

start -o cancelled --wrap "trap 'echo got TERM; exit 0' TERM; $loop"
scancel "$job"; finish "$job"; sacct -n -X -P -j "$job" -o State; grep got cancelled

start -o signalled --wrap "trap 'echo got USR1; exit 9' USR1; $loop"
scancel -b -s USR1 "$job"; outcome "$job"; grep -v slurmstepd signalled

echo "trap 'echo the step got USR2; exit 0' USR2; $loop" > step
start -o stepped --wrap 'srun sh step; echo after'
scancel -s USR2 "$job"; outcome "$job"; grep -v slurmstepd stepped

start -o warned -t 1 --signal B:USR2@58 --wrap "trap 'echo warned; exit 0' USR2; $loop"
outcome "$job"; grep -v slurmstepd warned

start --no-requeue -o /dev/null --wrap "$loop"
status scontrol requeue "$job"; scancel "$job"

start -o requeued --open-mode append --wrap "echo run \${SLURM_RESTART_COUNT-0}; [ -n \"\$SLURM_RESTART_COUNT\" ] && exit; $loop"
scontrol requeue "$job"
# Slurm waits for two minutes.
[ -z "$SLURM_CONF" ] || sleep 125
await grep -q 'run 1' requeued; grep ^run requeued
