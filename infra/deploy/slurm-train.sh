#!/usr/bin/env bash
# A training with one task per GPU, which resumes after a preemption and after the time limit.
# Run it from the checkout, whose .venv every node must see. Arguments are those of `nextscale train`.
# See docs/guides/training.md.
#SBATCH --job-name nextscale-train
#SBATCH --requeue
#SBATCH --open-mode append
# Ten minutes before the time limit, the tasks finish their step and write a checkpoint. A step may
# wait five minutes for a store that fails.
#SBATCH --signal TERM@600
set -euo pipefail

export OMP_NUM_THREADS=${OMP_NUM_THREADS:-${SLURM_CPUS_PER_TASK:-1}}
# This shell only receives the signal if Slurm ends the job itself, as after `scancel`.
trap 'is_ended=1' TERM
# --wait ends tasks that hang. --kill-on-bad-exit would not let the first one close its logs.
status=0
srun --wait 120 ${SLURM_CPUS_PER_TASK:+--cpus-per-task "$SLURM_CPUS_PER_TASK"} \
  "$PWD/.venv/bin/nextscale" train "$@" || status=$?
if [ "$status" = 130 ] && [ -z "${is_ended:-}" ]; then # 130: interrupted
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
