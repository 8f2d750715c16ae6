# Generated requests on nodes with 32, 48 and 64 cores and 4, 4 and 8 GPUs. The two choose different
# nodes, so this prints whether a job starts, and the totals that its tasks see.
choices=('- - -N1 -N2 -N3' '- -n6 -n12 -n70 --ntasks-per-node=2' '- - -c2 -c20'
    '- - --gpus=3 --gpus=10 --gpus=16 --gpus-per-node=4 --gpus-per-task=1 --gres=gpu:5'
    '- - --mem=10G --mem-per-cpu=400 --mem=0')
cat > count.sh <<'END'
srun sh -c 'echo $(hostname) ${SLURM_GPUS_ON_NODE:-0}' > tasks
echo "$(wc -l < tasks) tasks, $(sort -u tasks | awk '{ n += $2 } END { print n }') GPUs"
END
state=1
for _ in $(seq 60); do
    options=()
    for list in "${choices[@]}"; do
        read -ra items <<< "$list"
        state=$(((state * 1103515245 + 12345) % 2147483648))
        item=${items[(state >> 16) % ${#items[@]}]}
        [ "$item" = - ] || options+=("$item")
    done
    echo "${options[*]}: $(salloc -Q -I2 "${options[@]}" sh count.sh 2> /dev/null || echo no start)"
    await idle
done
