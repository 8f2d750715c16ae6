job=$(submit -a 1-7:3,10 -o 'out.%a.%3a' --wrap 'echo $SLURM_ARRAY_TASK_ID $SLURM_ARRAY_TASK_MIN \
    $SLURM_ARRAY_TASK_MAX $SLURM_ARRAY_TASK_COUNT $((SLURM_JOB_ID - SLURM_ARRAY_JOB_ID)); exit $((SLURM_ARRAY_TASK_ID == 4))')
outcome "$job"; grep . out.*
show sbatch -Q -W -a 0-1 --wrap 'exit $((SLURM_ARRAY_TASK_ID + 5))'; ls slurm-*

echo '--- a limit on running jobs'
job=$(submit -a 1-6%2 -J limited -o /dev/null --wrap 'until [ -e go ]; do sleep 0.1; done')
two_run() { [ "$(squeue -h -t R -j "$job" | wc -l)" = 2 ]; }
await two_run; await has_reason "${job}_6" JobArrayTaskLimit
squeue -j "$job" -S t,i -o '%i %j %t %r %K'
scancel "${job}_4"
squeue -h -r -j "$job" -o '%i %t' -S i
# Slurm keeps no record of the cancelled job.
touch go; outcome "$job" | grep -v _4

echo '--- dependencies'
first=$(submit -H -o /dev/null --wrap 'exit 1')
for kind in afterok afternotok afterany after; do
    declare "$kind=$(submit -J $kind -d "$kind:$first" -o /dev/null --wrap true)"
done
killed=$(submit -d "afterok:$first" --kill-on-invalid-dep=yes --wrap true)
await has_reason "$afterany" Dependency
squeue -h -j "$afterany" -o '%j %T %r %E'
scontrol release "$first"
finish "$first" "$afternotok" "$afterany" "$after" "$killed"
await has_reason "$afterok" DependencyNeverSatisfied
squeue -h -j "$afterok" -o '%j %T %R %E'
sacct -n -X -P -j "$afternotok,$afterany,$after,$killed" -o JobName,State | cut -d ' ' -f 1
either=$(submit -d "afterok:$afterok?afterok:$after" --wrap true); outcome "$either"
scancel "$afterok"

echo '--- corresponding jobs, singletons'
first=$(submit -a 1-3 -o /dev/null --wrap 'exit $((SLURM_ARRAY_TASK_ID == 2))')
second=$(submit -a 1-3 -d "aftercorr:$first" -o /dev/null --wrap 'touch ran.$SLURM_ARRAY_TASK_ID')
await test -e ran.1 -a -e ran.3; ls ran.*; squeue -h -j "${second}_2" -o %T; scancel "$second"
for n in 1 2 3; do
    last=$(submit -J single -d singleton -o /dev/null --wrap "echo $n >> order; sleep 0.3; echo $n >> order")
done
finish "$last"; xargs < order
