#!/usr/bin/env bash
# A Ray cluster inside one Slurm job, and a recipe on it. See docs/guides/cluster.md.
# Run it from the checkout, whose .venv every node must see. Arguments are those of `nextscale`.
#SBATCH --job-name nextscale
#SBATCH --ntasks-per-node 1
#SBATCH --requeue
#SBATCH --open-mode append
set -euo pipefail

bin=$PWD/.venv/bin
head=${SLURMD_NODENAME:?submit this script with sbatch}
address=$head:6379
# Without a terminal, `ray start` would report to Ray's makers without asking.
export RAY_USAGE_STATS_ENABLED=${RAY_USAGE_STATS_ENABLED:-0}
# Nodes of one job share a secret of their own, so that nobody else can join.
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN
RAY_AUTH_TOKEN=$(head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n')

# Slurm ends a job when this shell ends. After SIGTERM, the command must first release its leases.
trap 'echo "the job was cancelled or preempted before the command has started" >&2; exit 130' TERM
log=$PWD/ray-$SLURM_JOB_ID.log # so that the job's output ends with the last line of the command

# Slurm sends SIGTERM to all processes at once. If the head's object store ends first, Ray 2.61 ends
# the command without any cleanup. So the head blocks this signal, and is killed after the command.
block_sigterm=("$bin/python" -c '
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.execvp(sys.argv[1], sys.argv[1:])')

# Ray gives up if a node does not start within 30 s, for example because the file system is busy.
repeat='until "$@"; do sleep 5; done'
notice="Ray did not start, as on a busy node: trying again"
"${block_sigterm[@]}" bash -c 'until "$@"; do echo "$0" >&3; sleep 5; done' "$notice" \
  "$bin/ray" start --head --port 6379 --include-dashboard false --block 3>&2 >>"$log" 2>&1 &
head_loop=$!
disown
stop_ray() {
  kill -KILL "$head_loop" $(pgrep -P "$head_loop") 2>/dev/null || true
  kill $(jobs -p) 2>/dev/null || true
}
trap stop_ray EXIT
if [ "$SLURM_JOB_NUM_NODES" -gt 1 ]; then
  srun --nodes $((SLURM_JOB_NUM_NODES - 1)) --ntasks $((SLURM_JOB_NUM_NODES - 1)) --exclude "$head" \
    bash -c "$repeat" _ "$bin/ray" start --address "$address" --block >>"$log" 2>&1 &
fi
"$bin/python" - "$address" "$SLURM_JOB_NUM_NODES" <<'PYTHON'
import socket, sys, time

import ray

address, count = sys.argv[1], int(sys.argv[2])
deadline_s = time.monotonic() + 600
num_nodes = 0
while num_nodes < count and time.monotonic() < deadline_s:
    time.sleep(1)
    try:
        socket.create_connection(address.split(":"), timeout=1).close()  # Ray would retry for minutes
        ray.init(address=address, log_to_driver=False, logging_level="ERROR", ignore_reinit_error=True)
        num_nodes = sum(node["Alive"] for node in ray.nodes())
    except OSError:
        pass
if not num_nodes:
    sys.exit(f"the Ray head at {address} did not start in ten minutes: see the file ray-*.log of this job")
print(f"{num_nodes} of {count} nodes have joined", file=sys.stderr)  # others may join later
PYTHON
trap : TERM
"$bin/nextscale" "$@" --ray "$address"
