/* Sums 1 MiB across all ranks. With an argument, it repeats that until it is killed. */
#include <fcntl.h>
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#define N (1 << 18)
static int mine[N], sums[N];

/* Over TCP, MPICH 4.0 hangs if a rank finalizes while another is still in an MPI call. */
static void await_others(int size) {
    char name[64];
    snprintf(name, sizeof name, "done.%s", getenv("SLURM_JOB_ID"));
    int file = open(name, O_CREAT | O_WRONLY | O_APPEND, 0600);
    if (write(file, "x", 1) != 1) exit(1);
    while (lseek(file, 0, SEEK_END) < size) usleep(1000);
}

int main(int argc, char **argv) {
    int rank, size;
    char host[64];
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    gethostname(host, sizeof host);
    mine[1000] = rank + 1;
    MPI_Allreduce(mine, sums, N, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("rank %d of %d on %s: %d\n", rank, size, host, sums[1000]);
    fflush(stdout);
    while (argc > 1) {
        sleep(1);
        MPI_Barrier(MPI_COMM_WORLD);
    }
    await_others(size);
    return MPI_Finalize();
}
