cat > job.sh <<'END'
#!/bin/bash
ulimit -S -s 4096 -n 500 -c 7
srun bash -c 'echo $(ulimit -s) $(ulimit -n) $(ulimit -c)'
srun --propagate=STACK bash -c 'echo $(ulimit -s); [ $(ulimit -n) != 500 ] && echo own files'
echo end
END
sbatch -Q -o out job.sh; await grep -qsx end out; cat out
(ulimit -S -s 2048; srun --propagate=STACK bash -c 'ulimit -s')

echo '--- a user may raise a time limit only while the job waits'
waiting=$(submit -H -t 60 --wrap true); running=$(submit -t 60 -o /dev/null --wrap 'sleep 300')
runs() { [ "$(squeue -h -j "$1" -o %t)" = R ]; }
await runs "$running"
for job in "$waiting" "$running"; do
    for change in TimeLimit=30 TimeLimit=45 TimeLimit=UNLIMITED timelimit=0:20:00 TimeLimit=soon Colour=red; do
        status scontrol update JobId="$job" "$change"; squeue -h -j "$job" -o %l
    done
done
status scontrol update JobId=7999 TimeLimit=1
array=$(submit -H -t 60 -a 1-3 --wrap true)
scontrol update JobId="${array}_2" TimeLimit=5; squeue -h -r -j "$array" -o '%K %l' | sort
scancel -u "$USER"; await idle
