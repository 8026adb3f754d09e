#!/bin/bash
# Llama of 500 M parameters by SCAPE on eight nodes with one GH200 each.
#
#     sbatch scripts/slurm/llama500m.sbatch [--optimizer.weight_decay 0.05 ...]
#
# from the repository's folder, on a file system that all nodes see. The variables DATA, CONFIG, OUT, PYTHON and PLATFORM
# override the defaults, and --resume FOLDER continues an earlier job's run. The job logs to NAME-JOB.log where you called
# sbatch, and gives up after ten requeues in a row without a new checkpoint.
#SBATCH --job-name=llama500m
#SBATCH --nodes=8
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=1
#SBATCH --cpus-per-task=72
#SBATCH --time=24:00:00
#SBATCH --output=/dev/null
#SBATCH --open-mode=append
# To the tasks, 120 s before the limit: they save a checkpoint after the same step and end, and the job is put into the
# queue again. --requeue does that where a node fails.
#SBATCH --signal=TERM@120
#SBATCH --requeue
set -euo pipefail
# The job opens its log itself: Slurm would also replace a % in the name of the folder, and fail without a word.
if [[ /dev/stdout -ef /dev/null ]]; then exec >> "$SLURM_JOB_NAME-$SLURM_JOB_ID.log" 2>&1; fi

CODE=${CODE:-$SLURM_SUBMIT_DIR}
PYTHON=${PYTHON:-$CODE/.venv/bin/python}
DATA=${DATA:-$CODE/data/slimpajama-6b-llama}
OUT=${OUT:-$CODE/runs/slurm} # a folder for each job: its logs, and its own runs/
CONFIG=${CONFIG:-llama500m}

source "$CODE/scripts/slurm/gh200.sh"
# By estimate a step takes 5 s: its end, and a checkpoint, come well within the 120 s.
train --mesh.data "${SLURM_NTASKS:-$SLURM_NNODES}" --log.every 5 "$@"
