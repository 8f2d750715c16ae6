wait='touch started.$SLURM_JOB_ID; until [ -e go ]; do sleep 0.1; done'
run=$(submit -J a-rather-long-name -N2 --ntasks-per-node 2 -p big -t 1-2 -o /dev/null --wrap "$wait")
held=$(submit -H -J held -t 5 -c 2 --comment note -C fast --wrap true)
array=$(submit -H -J array -a 1-20%3 --wrap true)
late=$(submit -J late --begin now+1hour --wrap true)
await test -e "started.$run"; await has_reason "$late" BeginTime
squeue -S t,j | sed -E 's/ [0-9]:[0-9]{2} / M:SS /'
squeue -l -S i | tail -n +2 | sed -E 's/ [0-9]:[0-9]{2} / M:SS /'
show squeue --noheader -o '%i %t' -t all -u "$USER" -n held,array -S i
show squeue --me -S -j -o '%.10i|%5j|%.8T|%l|%D|%C|%m|%P|%N|%R|%k|%f|%u|%U|%F|%K'
show squeue -t pd -S i -O 'JobID:8,Name:.9,State,Reason:14,NumCPUs:5|,TimeLimit,UserName'
show squeue -h -w n3 -p big -o %j
show squeue -h -j "$run,$held" -S i -o %A
status squeue -j 7998
status squeue -t sleepy
show sinfo
show sinfo -s
show sinfo -a -o '%P %G %l %c %m'
show sinfo -N -S N,P -o '%N %P %t %T %c %C %m %f'
show sinfo -h -p big -O 'NodeList,CPUsState,StateLong'
fields() { tr ' ' '\n' | grep -E "^($1)=" | xargs; }
keys='JobId|JobName|UserId|JobState|Reason|Dependency|Requeue|Restarts|BatchFlag|ExitCode|TimeLimit|Partition|NodeList|BatchHost|NumNodes|NumCPUs|NumTasks|CPUs/Task|MinMemoryCPU|Features|StdIn|Comment'
scontrol show job "$run" | fields "$keys"
scontrol -o show job "$held" | fields "$keys"
scontrol show job "$array" | fields 'ArrayJobId|ArrayTaskId|ArrayTaskThrottle'
scontrol show node n2 | fields 'NodeName|CPUAlloc|CPUTot|RealMemory|AllocMem|State|Partitions'
scontrol show partition big | fields 'PartitionName|Default|MaxTime|Nodes|State|TotalCPUs|TotalNodes'
show scontrol show hostnames 'a[08-10],b[1-2]'
show scontrol show hostlist a1,a2,a3,b
status scontrol show job 7998

echo '--- hold, release, cancel'
scontrol hold "$late"; squeue -h -j "$late" -o '%T %r'
scontrol release "$held"; finish "$held"
scancel -n array; scancel -u "$USER" -t PD; touch go; finish "$run" "$late"
show sacct -X -j "$run,$held,$late"
show sacct -j "$held" -o JobID,JobName%12,State%-12,NodeList,AllocCPUS,ReqMem,Timelimit,ExitCode
show sacct -X --parsable2 --clusters all --noheader --format=JobIdRaw,State --starttime now-1hour --name held
show sacct -o JobID,State,NodeList --parsable2 -j "$run"
show sacct -n -j "$held" -P --format JobIDRaw,State,ExitCode
show sacct -X --noheader --format=jobid,state%20 --job "$late,$run"
show sacct -X -p --delimiter , -j "$run" -o User,Partition,NNodes,NCPUS,TimelimitRaw,Cluster
show sacct -b -j "$held"
status sacct -o Nonsense
