# Nodes with 32, 48 and 64 cores and 4, 4 and 8 GPUs.
nodes() {
    echo "$*: $(salloc -Q -I5 "$@" sh -c 'echo $SLURM_JOB_NODELIST $SLURM_TASKS_PER_NODE $SLURM_JOB_CPUS_PER_NODE \
        $(srun sh -c "echo \$(hostname):\$SLURM_GPUS_ON_NODE" | sort -u | grep -v :$ | grep -x "$GPUS")')"
    await idle
}
for options in '' -N2 -N3 '-N2 -n10' -n40 -n70 '-c50' '-w n2' '-x n1' '-N2 --mem=10G' -N1-3; do
    # shellcheck disable=SC2086
    GPUS=- nodes --exclusive $options
done
export GPUS='.*'
nodes --gpus=16
nodes --gpus=10
nodes -N3 --gpus=13
nodes -n16 --gpus-per-task=1
nodes --gpus=12 --gpus-per-node=4

echo '--- three exclusive jobs run at once'
for _ in 1 2 3; do sbatch -Q --exclusive -o /dev/null --wrap 'sleep 300'; done
all_run() { [ "$(squeue -h -t R | wc -l)" = 3 ]; }
await all_run; squeue -h -o '%N %C %D' | sort
job=$(sbatch --parsable --exclusive -o out --wrap hostname)
scancel "$(squeue -h -w n3 -o %i)"; await test -s out; cat out
scancel -u "$USER"; await idle
