cat > job.sh <<'END'
#!/bin/bash
# A comment
#SBATCH --job-name="two words" -c 2   # ends here
#SBATCH --mem=300M --time=1:30:00
#SBATCH -o out-%x-%j-%u-%N-%%-%6j.txt -e err.%A
#SBATCH -w n2 --comment 'a b'

echo "arguments: $# $1|$2"
#SBATCH --partition=ignored
[ "$PWD" = "$SLURM_SUBMIT_DIR" ] && echo "same directory"
echo "mine: $MINE; umask $(umask); $(id -un) on $(hostname)"
for name in JOB_ID JOBID JOB_NAME JOB_PARTITION JOB_NODELIST NODELIST JOB_NUM_NODES NNODES NTASKS \
    CPUS_PER_TASK CPUS_ON_NODE JOB_CPUS_PER_NODE TASKS_PER_NODE MEM_PER_NODE MEM_PER_CPU PROCID \
    LOCALID NODEID SUBMIT_HOST CLUSTER_NAME JOB_USER JOB_UID JOB_GID ARRAY_JOB_ID RESTART_COUNT; do
    name=SLURM_$name; echo "$name=${!name-unset}"
done
echo "$SLURMD_NODENAME $ENVIRONMENT"
echo problem >&2
exit 3
END
(umask 027; MINE=$'a "b"\n$(c) ${HOME}' show sbatch --wait job.sh 'x y' '$z') 2>&1 | grep -v 'warning.*is ignored'
ls out* err* | sed -E 's/-00[0-9]{4}/-00ID/'; cat out* err*; stat -c %a err*

echo '--- --wrap, --chdir, --export'
mkdir sub
A=1 B=2 show sbatch -W -Q -D sub --wrap 'basename $PWD; echo $A $B $C $SLURM_JOB_NAME'
A=1 B=2 sbatch -W -Q -o list --export=A,C=3 --wrap 'echo "$A,$B,$C"'
A=1 B=2 sbatch -W -Q -o all --export=ALL,B=4 --wrap 'echo "$A,$B"'
cat sub/slurm-*.out list all

echo '--- stdin, appending, precedence'
printf '#!/bin/sh\n#SBATCH -J script\necho $SLURM_JOB_NAME; cat\n' > named
echo text > input
sbatch -W -Q -o names -i input < named
SBATCH_JOB_NAME=variable sbatch -W -Q -o names --open-mode=append named
SBATCH_JOB_NAME=variable sbatch -W -Q -o names --open-mode=append --job-n flag named
cat names
printf '#!/usr/bin/python3\nimport sys; print(sys.argv[1:])\n' > python
sbatch -W -Q -o listed python -x --y; cat listed

echo '--- endings'
outcome "$(submit --wrap true)"
outcome "$(submit --wrap 'exit 42')"
outcome "$(submit --wrap 'kill -SEGV $$')"
finish "$(job=$(submit -o missing/out --wrap true); echo "$job" | tee id)"
sacct -n -X -P -j "$(cat id)" -o State

echo '--- rejected'
printf 'echo\n' > bare; printf '#!/bin/sh\r\necho\r\n' > windows; : > empty
for script in bare windows empty absent; do status sbatch -H $script; done
for option in -pnone -c5 --mem=9G -Cslow -wn9 -tsoon -a5-1 -dsometime:1 --gres=gpu:1 -n0 --signal=NOPE; do
    status sbatch "$option" --wrap true
done
