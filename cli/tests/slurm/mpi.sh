mpicc.mpich -o mpich "$CASES/allreduce.c"; mpicc.openmpi -o openmpi "$CASES/allreduce.c"
# The nodes of this site have only loopback.
export OMPI_MCA_btl_tcp_if_include=lo OMPI_MCA_oob_tcp_if_include=lo OMPI_MCA_btl=self,tcp UCX_TLS=tcp
for launcher in 'mpirun.mpich ./mpich' 'mpirun.openmpi --bind-to none ./openmpi'; do
    show sbatch -Q -W -N3 -o out --wrap "$launcher"; sort out
done
