#!/usr/bin/env bash
# A Ray cluster of the tasks of a job array, and a recipe on it. See docs/guides/cluster.md.
# Run it from the checkout, which every node must see. Arguments are those of `nextscale`.
#SBATCH --job-name nextscale
#SBATCH --exclusive
#SBATCH --requeue
#SBATCH --open-mode append
set -euo pipefail

bin=$PWD/.venv/bin
# Exists until the command has finished. It has a numbered folder for each head.
cluster=$PWD/.nextscale-cluster-$SLURM_ARRAY_JOB_ID
log=$PWD/ray-${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID.log # apart from the output of the command
port=${NEXTSCALE_PORT:-6379}
silence_s=120 # after which workers replace a head
starts_left=10 # Ray gives up after 30 s, so a busy node gets five minutes.
# Without a terminal, `ray start` would report to Ray's makers without asking.
export RAY_USAGE_STATS_ENABLED=${RAY_USAGE_STATS_ENABLED:-0}
# The tasks share a secret, so that nobody else can join.
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN

# Slurm sends SIGTERM to all processes at once. If the head's object store ends first, Ray 2.61 ends
# the command without any cleanup. So the head blocks this signal, and is killed after the command.
block_sigterm=("$bin/python" -c '
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.execvp(sys.argv[1], sys.argv[1:])')

start_ray() {
  "$@" --block >>"$log" 2>&1 &
  ray=$!
  disown
}

# Not SIGTERM, after which Ray waits half a minute for its head.
stop_ray() { [ -z "${ray:-}" ] || kill -KILL "$ray" 2>/dev/null || true; }

answers() { timeout 10 bash -c ": </dev/tcp/${1/://}" 2>/dev/null; }

count_started_nodes() { grep -c 'Ray runtime started' "$log" || true; }

# Fails if Ray gives up. An open port proves nothing, because Ray opens it before its node starts.
start_head() {
  local earlier_nodes
  touch "$log"
  earlier_nodes=$(count_started_nodes)
  start_ray "${block_sigterm[@]}" "$bin/ray" start --head --port "$port" --include-dashboard false
  until (($(count_started_nodes) > earlier_nodes)); do
    kill -0 "$ray" 2>/dev/null || return 1
    sleep 1
  done
}

# Only returns if Ray does not start. Any task may then become the next head.
run_head() {
  trap 'stop_ray; touch "$head/ended" 2>/dev/null || true' EXIT
  local address status=0
  address=$(hostname):$port
  RAY_AUTH_TOKEN=$(head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n')
  if ! start_head; then
    ((--starts_left)) || { echo "Ray did not start: see $log" >&2; exit 2; }
    echo "Ray did not start, as on a busy node: trying again" >&2
    touch "$head/ended" 2>/dev/null || true
    trap stop_ray EXIT
    return
  fi
  echo "$address $RAY_AUTH_TOKEN" >"$head/new"
  mv "$head/new" "$head/address"
  trap : TERM # Slurm ends a task when this shell ends, but the command must release its leases
  "$bin/nextscale" "$@" --ray "$address" || status=$?
  # After an interruption, or if this head was silent, another task resumes the run.
  if [ "$status" != 130 ] && [ ! -e "$head/ended" ]; then
    scancel --state PENDING "$SLURM_ARRAY_JOB_ID"
    rm -rf "$cluster"
  fi
  exit "$status"
}

# Returns when the head has ended or is silent.
run_worker() {
  local address heard_s=$SECONDS
  while [ -d "$head" ] && [ ! -e "$head/ended" ]; do
    if read -r address RAY_AUTH_TOKEN 2>/dev/null <"$head/address" && answers "$address"; then
      heard_s=$SECONDS
      kill -0 "${ray:-none}" 2>/dev/null || start_ray "$bin/ray" start --address "$address"
    elif ((SECONDS - heard_s > silence_s)); then
      touch "$head/ended"
    fi
    sleep 1
  done
  stop_ray
  ray=
}

trap 'echo "this task was cancelled or preempted: the other tasks continue the run" >&2; exit 130' TERM
trap stop_ray EXIT
if ! (umask 077 && mkdir -p "$cluster") 2>/dev/null; then
  echo "cannot create $cluster: submit the job from a folder that you can write to" >&2
  exit 2
fi
number=0
while [ -d "$cluster" ]; do
  head=$cluster/$((++number))
  if mkdir "$head" 2>/dev/null; then # only one task can create it
    run_head "$@"
  fi
  run_worker
done
echo "the command has ended: see the output of the task that was the head" >&2
