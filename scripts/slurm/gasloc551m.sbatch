#!/bin/bash
# Llama of 551 M parameters by GASLoC: eight islands of one GH200 each, which meet in random pairs every 30 steps.
#
#     sbatch scripts/slurm/gasloc551m.sbatch [--optimizer.weight_decay 0.05 ...]
#
# from the repository's folder, on a file system that all nodes see.
#SBATCH --job-name=gasloc551m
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
DATA=${DATA:-$CODE/data/fineweb-llama}
OUT=${OUT:-$CODE/runs/slurm} # a folder for each job: its logs, and its own runs/
CONFIG=${CONFIG:-gasloc551m}

source "$CODE/scripts/slurm/gh200.sh"
train --mesh.worker "${SLURM_NTASKS:-$SLURM_NNODES}" "$@"
