# Settings of NCCL and XLA, and the start of a run, for nodes with one GH200 and one InfiniBand adapter each.
# Sourced by the .sbatch files, which set CODE, PYTHON, DATA, OUT and CONFIG.

# Network interfaces for NCCL's own messages, by prefix; ^ excludes them. Use a name such as =ib0 if a node has several networks.
export NCCL_SOCKET_IFNAME=${NCCL_SOCKET_IFNAME:-^lo,docker,virbr}
# InfiniBand adapters for the data, by prefix; =mlx5_0:1 takes one port of one adapter if others lead to storage.
export NCCL_IB_HCA=${NCCL_IB_HCA:-mlx5}
# Maximum distance between GPU and adapter for transfers without a copy in the host's memory. On a GH200 the adapter is
# connected to the CPU, which is beyond NCCL's default limit; PHB includes it.
export NCCL_NET_GDR_LEVEL=${NCCL_NET_GDR_LEVEL:-PHB}
# Only report problems.
export NCCL_DEBUG=${NCCL_DEBUG:-WARN}
# NCCL_CROSS_NIC is not set: it chooses between adapters, and a node has one here.

xla=(
    # Starts a collective as early and waits for it as late as the program allows, with computation in between, such as the
    # published rule's gather of masks during the backward pass. The trainer's steps ask for it themselves; a user's own may not.
    --xla_gpu_enable_latency_hiding_scheduler=true
    # Gives kernels of collectives priority over the computation at the same time, so that a busy GPU does not delay the
    # other nodes.
    --xla_gpu_enable_highest_priority_async_stream=true
    # --xla_gpu_enable_pipelined_* are not set: they move collectives between the iterations of a loop. Only SCAPE's density
    # warm-up exchanges in one, and there each exchange needs the one before.
)
export XLA_FLAGS="${XLA_FLAGS:-} ${xla[*]}"

# has_run FOLDER: whether a run has begun there. The folder may be in a bucket.
has_run() {
    PYTHONPATH=$CODE "$PYTHON" -c 'import sys; from scape_gasloc._files import place
sys.exit(not (place(sys.argv[1]) / "config.json").is_file())' "$1"
}

# newest_checkpoint FOLDER: the step of a run's newest checkpoint, and a checksum that tells it from an earlier one of the same
# step. Without a folder, it looks at the runs of this job.
newest_checkpoint() {
    PYTHONPATH=$CODE "$PYTHON" -c 'import glob, sys, zlib; from scape_gasloc._files import place
folders = [place(x) / "checkpoints" for x in ([sys.argv[1]] if sys.argv[1] else glob.glob("runs/*"))]
names = lambda x: (name.split("/")[0] for name in (x.names() if hasattr(x, "names") else (y.name for y in x.glob("*"))))
found = {int(name): x / name / "meta/metadata" for x in folders for name in names(x) if name.isdecimal()}
for step in sorted(found)[-1:]: print(step, found[step].is_file() and zlib.crc32(found[step].read_bytes()))' "$1"
}

# train FLAGS: starts a new run, or after a requeue with the same job id resumes the run of this job; one log for each task.
# With --resume FOLDER among the flags, it continues the run of an earlier job.
train() {
    local code=0 folder="" before="" resumes="" resumed="" word
    # The tasks run in the job's folder. DATA may also be a bucket, or stdlib.
    if [[ $CODE != /* ]]; then CODE=$PWD/$CODE; fi
    if [[ $PYTHON != /* && $PYTHON == */* ]]; then PYTHON=$PWD/$PYTHON; fi
    if [[ $DATA != /* && -d $DATA ]]; then DATA=$PWD/$DATA; fi
    for word; do
        if [[ $before == --run.folder || $word == --run.folder=* ]]; then folder=${word#--run.folder=}; fi
        if [[ $word == --resume || $word == --resume=* ]]; then resumes=1; fi
        if [[ ($before == --resume && $word != -*) || $word == --resume=* ]]; then resumed=${word#--resume=}; fi
        before=$word
    done
    mkdir -p "$OUT/$SLURM_JOB_ID"
    cd "$OUT/$SLURM_JOB_ID"
    # Name the platform, because JAX itself uses the CPU if it cannot start the GPUs.
    local platform=(--mesh.platform "${PLATFORM:-gpu}")
    local run=${folder:-${resumed%/checkpoints/[0-9]*}} started_at
    started_at=$(newest_checkpoint "$run") || true
    if [[ ! -f .first_checkpoint ]]; then echo "$started_at" > .first_checkpoint; fi
    if [[ -n $resumes ]]; then
        set -- "${platform[@]}" "$@"
        # A requeued job must not branch or rewind again. The last --resume counts.
        if [[ -n $run && $run != "$resumed" && $started_at != "$(< .first_checkpoint)" ]] && has_run "$run"; then
            set -- "$@" --resume "$run"
        fi
    elif [[ -n $folder && ${SLURM_RESTART_COUNT:-0} -gt 0 ]] && has_run "$folder"; then
        set -- --resume "$folder" "${platform[@]}"
    elif compgen -G "runs/*/checkpoints/[0-9]*" > /dev/null; then
        set -- --resume "${platform[@]}"
    else
        set -- --config "$CONFIG" --data.source "$DATA" "${platform[@]}" "$@"
    fi
    # The tasks inherit a secret, so they need no home folder.
    export SCAPE_SECRET=${SCAPE_SECRET:-$(head -c 32 /dev/urandom | base64)}
    # In Slurm 22.05 and 23.02, srun ignores the job's --cpus-per-task, so a task would have one core.
    local cores=(${SLURM_CPUS_PER_TASK:+"--cpus-per-task=$SLURM_CPUS_PER_TASK"})
    # --wait: seconds after the end of the first task until the others are ended.
    srun "${cores[@]}" --wait=300 --open-mode=append --output=task-%t.log "$PYTHON" "$CODE/scripts/pretrain.py" "$@" || code=$?
    # 143 means SIGTERM before the time limit. If a task is lost, the others end with 75, and srun with the highest code, which
    # is 128 plus the signal that ended the lost one; a task that hangs gives 75. The job is requeued after all these, but
    # only ten times in a row without a new checkpoint.
    if ((code == 75 || (code >= 128 && code != 130))); then
        if [[ $(newest_checkpoint "$run") == "$started_at" ]]; then echo "$code" >> .stalls; else : > .stalls; fi
        if (($(wc -l < .stalls) <= 10)); then
            scontrol requeue "$SLURM_JOB_ID"
        else
            echo "Not requeued: eleven jobs in a row have ended without a new checkpoint. Is --time too short?" >> task-0.log
        fi
    fi
    exit "$code"
}
