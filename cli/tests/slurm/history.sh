echo '--- numbered steps'
cat > job.sh <<'END'
#!/bin/bash
srun true
srun -N1 -n1 -J named sh -c 'exit 3'
srun -N1 -n2 -r1 sh -c 'kill -9 $$'
for _ in $(seq 9); do srun -N1 -n1 /bin/true; done
END
job=$(submit -N2 --ntasks-per-node 2 -w 'n[1-2]' -o /dev/null job.sh); finish "$job"
sacct -n -P -j "$job" -o JobID,JobName,State,ExitCode,NNodes,NTasks,NodeList,DerivedExitCode
sacct -n -P -j "$job.1,$job.batch" -o JobID,JobName
srun -Q -J alone -n2 --mem-per-cpu 256 true
is_known() { job=$(sacct -n -X -P --name alone -o JobID); [ -n "$job" ]; }
await is_known; finish "$job"
sacct -n -P -j "$job" -o JobID,JobName,State,ExitCode,NTasks,AllocCPUS
job=$(submit -o /dev/null --wrap 'srun sleep 300')
has_step() { sacct -n -P -j "$job" -o JobID,State | grep -q "\.0|RUNNING"; }
await has_step; scancel "$job"; finish "$job"; sacct -n -P -j "$job.0" -o JobID,State

echo '--- finished jobs run again'
# Slurm delays a requeued job by two minutes.
hurry() { [ -z "$SLURM_CONF" ] || scontrol update JobId="$1" StartTime=now; }
runs() { [ "$(cat runs.* 2> /dev/null | wc -l)" = "$1" ]; }
job=$(submit -o out --wrap 'echo run ${SLURM_RESTART_COUNT-0} | tee -a runs.plain; srun [ -e fixed ]')
outcome "$job"; touch fixed
show scontrol requeuehold "$job"; squeue -h -j "$job" -o %T
after=$(submit -d "afterok:$job" -o /dev/null --wrap true)
scontrol release "$job"; hurry "$job"; await runs 2; outcome "$job"; cat out; outcome "$after"
sacct -n -P -j "$job" -o JobName,State; rm runs.*
job=$(submit -a 1-9:2 -o /dev/null --wrap 'echo >> runs.$SLURM_ARRAY_TASK_ID; [ $(wc -l < runs.$SLURM_ARRAY_TASK_ID) -gt $((SLURM_ARRAY_TASK_ID % 3)) ]')
n_runs=5
for _ in 1 2; do
    await runs $n_runs; outcome "$job"
    for failed in $(sacct -n -X -P -j "$job" -o JobID,State | sed -n 's/|FAILED//p' | sort); do
        scontrol requeue "$failed"; hurry "$failed"; n_runs=$((n_runs + 1))
    done
done
await runs $n_runs; outcome "$job"; wc -l runs.* | xargs
job=$(submit --no-requeue -o /dev/null --wrap false); finish "$job"; status scontrol requeue "$job"

echo '--- expected starts'
minutes() { echo $((($(date -d "$1" +%s) - $(date -d "$began" +%s) + 30) / 60)); }
running() { [ "$(squeue -h -t R | wc -l)" = 3 ]; }
for node in 1 2 3; do submit -w n$node -c4 -t $((node * 10)) -o /dev/null --wrap 'sleep 300' > /dev/null; done
await running; began=$(squeue -h -t R -o %S | sort | head -n 1)
for request in '-J two -N2 -c4 -t 5' '-J short -c4 -t 8' '-J long -c4 -t 15' '-J big -p big -c2 -t 5' '-J held -H -t 5'; do
    # shellcheck disable=SC2086 # A request has several words.
    submit $request -o /dev/null --wrap true > /dev/null
done
estimated() { [ "$(squeue -h --start -o %S | grep -c T)" = 4 ]; }
await estimated; [ -z "$SLURM_CONF" ] || sleep 6
squeue -h --start -o '%j %S %Y' | sort | while read -r name start nodes; do
    [ "$start" = N/A ] || start=$(minutes "$start")
    echo "$name $start $nodes"
done
scancel -u "$USER"; await idle

echo '--- mail'
mailed() { grep -q "$1" "$HOME/../logs/mail"; }
finish "$(submit -J all --mail-type ALL --mail-user someone@example.org -o /dev/null --wrap 'exit 3')"
finish "$(submit -J fine --mail-type fail -o /dev/null --wrap true)"
finish "$(submit -J end --mail-type END -o /dev/null --wrap 'exit 4')"
finish "$(submit -J array -a 1-3 --mail-type BEGIN,END,FAIL -o /dev/null --wrap 'sleep 1; exit $((SLURM_ARRAY_TASK_ID - 1))')"
finish "$(submit -J good -a 1-2 --mail-type END -o /dev/null --wrap 'sleep 1')"
finish "$(submit -J bad -a 1-2 --mail-type END -o /dev/null --wrap 'sleep 1; exit $SLURM_ARRAY_TASK_ID')"
finish "$(submit -J worse -a 1-2 --mail-type FAIL -o /dev/null --wrap 'sleep 1; exit $SLURM_ARRAY_TASK_ID')"
finish "$(submit -J tasks -a 1-2 --mail-type END,ARRAY_TASKS -o /dev/null --wrap true)"
job=$(submit -J stopped --mail-type REQUEUE,END -o /dev/null --wrap 'touch began; sleep 300')
await test -e began; scontrol requeuehold "$job"; await mailed Requeued; sleep 2; scancel "$job"; finish "$job"
await mailed 'stopped Ended'; sed -E 's/time [0-9:]+/time T/' "$HOME/../logs/mail" | sort -s -k 1,1 | LC_ALL=C sort -t = -k 3
status sbatch --mail-type SOMETIMES --wrap true
