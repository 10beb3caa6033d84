# The image of every node of a Ray cluster, and its variant for `engine: vllm`:
#   docker build -f infra/deploy/Dockerfile -t nextscale:0.5.0 .
#   docker build -f infra/deploy/Dockerfile -t nextscale:0.5.0-vllm --build-arg VARIANT=vllm .
FROM python:3.14-slim AS build

WORKDIR /source
COPY . .
RUN pip wheel --no-deps --wheel-dir dist .

FROM python:3.14-slim

# KubeRay's probes call wget. Triton and DeepSpeed compile their kernels when they first run.
RUN apt-get update && apt-get install -y --no-install-recommends wget g++ && rm -rf /var/lib/apt/lists/*

# uv installs the dependencies without our code, so that a change of the code keeps their layer.
WORKDIR /dependencies
COPY pyproject.toml constraints*.txt ./
RUN pip install --no-cache-dir --constraint constraints.txt uv
# A variant is a further extra with its own constraints.
ARG VARIANT=""
# KubeRay and the metrics need the dashboard's agent of ray[default].
RUN uv pip install --system --no-cache --compile-bytecode \
    --constraint "constraints${VARIANT:+-$VARIANT}.txt" --requirement pyproject.toml \
    --extra all ${VARIANT:+--extra $VARIANT} 'ray[default]'

RUN --mount=from=build,source=/source/dist,target=/wheel pip install --no-cache-dir --no-deps /wheel/*.whl

# A number, so that Kubernetes can check `runAsNonRoot`.
RUN useradd --create-home --uid 1000 nextscale
USER 1000
WORKDIR /home/nextscale

# No library reports to its maker, even if KubeRay or `vllm serve` starts it (see SECURITY.md).
ENV GCSFS_NO_TELEMETRY=1 HF_HUB_DISABLE_TELEMETRY=1 ORT_DISABLE_TELEMETRY=1 \
    RAY_USAGE_STATS_ENABLED=0 VLLM_NO_USAGE_STATS=1 WANDB_ERROR_REPORTING=false
# GKE mounts NVIDIA's driver here. NVIDIA's own container runtime reads the capabilities.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 PATH=$PATH:/usr/local/nvidia/bin \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility
ENTRYPOINT ["nextscale"]
