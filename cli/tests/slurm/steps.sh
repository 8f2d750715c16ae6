show srun -N3 -l hostname | sort
show srun -w n1 sh -c 'echo out; exit 7' | sort
printf 'a\nb\n' | srun -n2 -w n1 -l cat | sort
srun -w n2 sh -c 'echo error >&2' 2> errors; cat errors
status srun sh -c 'kill -TERM $$'
status srun no-such-program
status srun -n3 sh -c 'exit $SLURM_PROCID'
MINE=x srun sh -c 'echo $MINE $SLURM_JOB_NAME; [ "$PWD" = "$1" ] && echo same directory' sh "$PWD"

cat > job.sh <<'END'
#!/bin/bash
#SBATCH -N 2 --ntasks-per-node 2 -p big --mem-per-cpu 256 -o out
echo $SLURM_JOB_NODELIST $SLURM_NTASKS $SLURM_TASKS_PER_NODE $SLURM_JOB_CPUS_PER_NODE $SLURM_NTASKS_PER_NODE
scontrol show hostnames | xargs
srun sh -c 'echo $SLURM_PROCID $SLURM_LOCALID $SLURM_NODEID $SLURM_NTASKS $SLURM_STEP_ID $SLURM_GTIDS $(hostname)' | sort
srun -m cyclic -l hostname | sort
srun -N1 -n1 -w n3 sh -c 'echo $SLURM_STEP_NODELIST $SLURM_STEP_NUM_TASKS $SLURM_JOB_NUM_NODES'
srun -o 'task.%t.%n.%s' echo written; grep . task.*
for n in 1 2 3 4 5 6; do srun -Q --exact -N1 -n1 sh -c "sleep 0.2; echo $n" & done 2> /dev/null | sort | xargs
srun -n9 true 2> /dev/null; echo "too many: $?"
srun -K sh -c '[ $SLURM_PROCID = 1 ] && exit 5; sleep 300' 2> /dev/null || echo killed
env -u SLURM_JOB_PARTITION srun -N1 -n1 sh -c 'echo $SLURM_JOB_PARTITION'
srun --export=ONLY=1 -N1 -n1 /bin/sh -c 'echo "$ONLY,$MINE"'
END
MINE=x sbatch -W -Q job.sh; cat out

echo '--- allocations'
salloc -Q -N2 -p big sh -c 'hostname; echo $SLURM_JOB_NODELIST; srun hostname | sort; exit 4'; echo "= $?"
echo 'srun echo from a shell' | SHELL=/bin/sh salloc -Q
mkfifo keys
MINE=y script -qec "srun --pty -w n3 sh -c 'test -t 0 && echo \$MINE \$(hostname) \$(ls job.sh); exit 6'" /dev/null <> keys | tr -d '\r' | grep job.sh
job=$(salloc --no-shell -w n2 2>&1 | grep -om1 '[0-9]\{4,\}'); srun --jobid "$job" hostname; scancel "$job"
