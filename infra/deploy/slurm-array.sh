#!/usr/bin/env bash
# A Ray cluster of the tasks of a job array, and a recipe on it. See docs/guides/cluster.md.
# Run it from the checkout, which every node must see. Arguments are those of `nextscale`.
#SBATCH --job-name nextscale
#SBATCH --exclusive
set -euo pipefail

bin=$PWD/.venv/bin
cluster=$PWD/.nextscale-cluster-$SLURM_ARRAY_JOB_ID # exists while the head runs
port=${NEXTSCALE_PORT:-6379}
# The tasks share a secret, so that nobody else can join.
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN

run_head() {
  trap 'rm -rf "$cluster"; kill $(jobs -p) 2>/dev/null || true' EXIT
  local address status=0
  address=$(hostname):$port
  RAY_AUTH_TOKEN=$(head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n')
  "$bin/ray" start --head --port "$port" --include-dashboard false --block &
  until (: <"/dev/tcp/${address/://}") 2>/dev/null; do
    kill -0 $! # ends this task if Ray has ended
    sleep 1
  done
  echo "$address $RAY_AUTH_TOKEN" >"$cluster/new"
  mv "$cluster/new" "$cluster/head"
  "$bin/nextscale" "$@" --ray "$address" || status=$?
  # After an interruption (130), a waiting task becomes the next head and resumes the run.
  [ "$status" = 130 ] || scancel --state PENDING "$SLURM_ARRAY_JOB_ID"
  return "$status"
}

run_worker() {
  trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
  local address
  until read -r address RAY_AUTH_TOKEN 2>/dev/null <"$cluster/head"; do
    [ -d "$cluster" ] || return 0
    sleep 1
  done
  "$bin/ray" start --address "$address" --block &
  while [ -d "$cluster" ]; do
    kill -0 $! # ends this task if Ray has ended
    sleep 1
  done
}

# Only the task that starts first can create the folder.
if mkdir -m 700 "$cluster" 2>/dev/null; then
  run_head "$@"
elif [ -w "$PWD" ]; then
  run_worker
else
  echo "cannot create $cluster: submit the job from a folder that you can write to" >&2
  exit 2
fi
