# The nodes of this site have only loopback.
export OMPI_MCA_oob_tcp_if_include=lo
# `job OPTIONS STEP...` prints the GPUs of each step's tasks.
job() {
    echo "--- $1"
    # Without the variable, a task sees every GPU.
    local print='echo $SLURM_PROCID ${CUDA_VISIBLE_DEVICES-${SLURM_GPUS_ON_NODE:+$SLURM_JOB_GPUS}} of $SLURM_GPUS_ON_NODE'
    {
        echo '#!/bin/sh'
        echo 'echo $CUDA_VISIBLE_DEVICES $SLURM_JOB_GPUS $SLURM_GPUS_ON_NODE'
        for step in "${@:2}"; do echo "echo \"srun $step:\" \$(srun $step sh -c '$print' | sort -n | tr '\n' ';')"; done
        echo 'echo end'
    } > job.sh
    # shellcheck disable=SC2086
    rm -f out; sbatch -Q -o out $1 job.sh; await grep -qsx end out; cat out
    await idle
}
job '-n4 -w n1 --gpus=4' '' '-n2 --gpus-per-task=1' '-n2 --gpus-per-task=2' '-n2 --gpu-bind=single:1' \
    '--gpu-bind=single:2' '-n3 --gpu-bind=single:1 --gres=gpu:2' '-n2 --gpu-bind=closest' \
    '-n3 --gpu-bind=map_gpu:3,1' '--gpu-bind=map_gpu:2*2,0,1' '-n2 --gpu-bind=mask_gpu:0x3,0xc' \
    '-n2 --gpu-bind=per_task:2' '-n1 --gres=none' '-n1 --gpus=0' '-n2 --gpus=3' '--ntasks-per-gpu=1' \
    '--mpi=pmix -n2 --gpus-per-task=1' '--mpi=pmix --gpu-bind=single:2'
job '-n2 -w n2 --gpus-per-task=1 --gpu-bind=none' '' '--gpu-bind=per_task:1' '--mpi=pmix'
job '-w n3 --gpus=2 --ntasks-per-gpu=2' ''
job '-n16 --gpus-per-task=1' '' '--mpi=pmix'
status srun --gpus=1 --gpu-bind=nearest true
srun -n2 --gpus-per-task=1 printenv SLURM_STEP_GPUS | sort
