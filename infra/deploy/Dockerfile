# The image of every node of a Ray cluster: docker build -f infra/deploy/Dockerfile -t nextscale .
FROM python:3.11-slim AS build

WORKDIR /source
COPY pyproject.toml README.md LICENSE __init__.py __init__.pyi __main__.py py.typed ./
COPY infra infra
COPY operators operators
COPY tokenize_offline tokenize_offline
COPY packing packing
COPY trainer trainer
COPY pipelines pipelines
RUN pip wheel --no-deps --wheel-dir /wheel .

FROM python:3.11-slim

# KubeRay's probes call wget. Triton and DeepSpeed compile their kernels when they first run.
RUN apt-get update && apt-get install -y --no-install-recommends wget g++ && rm -rf /var/lib/apt/lists/*
# KubeRay and the metrics need the dashboard's agent of ray[default].
RUN --mount=from=build,source=/wheel,target=/wheel --mount=source=constraints.txt,target=/constraints.txt \
    pip install --no-cache-dir --constraint /constraints.txt "$(echo /wheel/*.whl)[all]" 'ray[default]'

# A number, so that Kubernetes can check `runAsNonRoot`.
RUN useradd --create-home --uid 1000 nextscale
USER 1000
WORKDIR /home/nextscale

ENV RAY_USAGE_STATS_ENABLED=0
ENTRYPOINT ["nextscale"]
