# What `allot doctor --test-nodes` runs in a task. It prints "doctor CHECK PART VERDICT DETAIL" for each
# result, separated by tabs, and `verdicts.rs` explains each verdict.
#
# Arguments: the checks to run. DOCTOR_MARK is a file in the caller's home directory.
# shellcheck shell=sh

report() {
    printf 'doctor\t%s\t%s\t%s\t%s\n' "$1" "$2" "$3" "$(printf %s "${4:-}" | tail -n 1 | tr '\t' ' ')"
}

# It uses only the driver's library, so it needs no CUDA toolkit.
cuda='
import ctypes, sys
try:
    cuda = ctypes.CDLL("libcuda.so.1")
except OSError as error:
    print(error)
    sys.exit(3)
def call(status, name, *arguments):
    code = getattr(cuda, name)(*arguments)
    if code:
        print(name, "returned", code)
        sys.exit(status)
device, context, memory = ctypes.c_int(), ctypes.c_void_p(), ctypes.c_uint64()
size, copy = ctypes.c_size_t(1 << 20), ctypes.create_string_buffer(1 << 20)
call(4, "cuInit", 0)
call(5, "cuDeviceGet", ctypes.byref(device), 0)
call(5, "cuDevicePrimaryCtxRetain", ctypes.byref(context), device)
call(5, "cuCtxSetCurrent", context)
call(5, "cuMemAlloc_v2", ctypes.byref(memory), size)
call(5, "cuMemsetD8_v2", memory, 90, size)
call(5, "cuMemcpyDtoH_v2", copy, memory, size)
if copy.raw != b"Z" * len(copy):
    print("its memory returned other bytes")
    sys.exit(5)
'

gpus() {
    numbers=${NVIDIA_VISIBLE_DEVICES:-},
    for own in $(echo "${CUDA_VISIBLE_DEVICES:-}" | tr , ' '); do
        number=${numbers%%,*} numbers=${numbers#*,}
        if [ -e /dev/kfd ]; then
            report gpu "$number" other-vendor
        elif ! command -v python3 > /dev/null; then
            report gpu "$number" no-python
        else
            detail=$(CUDA_VISIBLE_DEVICES=$own python3 -c "$cuda" 2>&1)
            case $? in
                0) report gpu "$number" ok;;
                3) report gpu "$number" no-library "$detail";;
                4) report gpu "$number" no-start "$detail";;
                *) report gpu "$number" failed "$detail";;
            esac
        fi
    done
}

shm() {
    file=/dev/shm/allot-doctor-$SLURM_JOB_ID
    if detail=$(dd if=/dev/zero of="$file" bs=1048576 count=128 2>&1); then
        report shm '' ok
    else
        report shm '' failed "$(echo "$detail" | head -n 1)"
    fi
    rm -f "$file"
}

rdma() {
    set -- /sys/class/infiniband_verbs/uverbs*
    [ -e "$1" ] || report rdma '' none
    for device; do
        [ -e "$device" ] || continue
        name=$(cat "$device/ibdev") file=/dev/infiniband/${device##*/}
        # shellcheck disable=SC3045 # dash, Bash and BusyBox have it.
        limit=$(ulimit -l)
        if ! grep -qs ACTIVE "/sys/class/infiniband/$name"/ports/*/state; then
            report rdma "$name" down
        elif [ ! -c "$file" ] || ! (: <> "$file") 2> /dev/null; then
            report rdma "$name" denied "$file"
        elif [ "$limit" != unlimited ]; then
            report rdma "$name" limited "$limit"
        else
            report rdma "$name" ok
        fi
    done
}

home() {
    if [ ! -d "${DOCTOR_MARK%/*}/." ]; then
        report home '' missing "$(id -un)"
    elif [ ! -e "$DOCTOR_MARK" ]; then
        report home '' unshared "$(id -un)"
    elif (echo "$SLURMD_NODENAME" >> "$DOCTOR_MARK") 2> /dev/null; then
        report home '' ok "$(id -un)"
    else
        report home '' denied "$(id -un)"
    fi
}

for check; do "$check"; done
