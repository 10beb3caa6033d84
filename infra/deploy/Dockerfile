# The image of every node of a Ray cluster: docker build -f infra/deploy/Dockerfile -t nextscale .
FROM python:3.11-slim

# KubeRay's probes call wget, and the dashboard's agent of ray[default].
RUN apt-get update && apt-get install -y --no-install-recommends wget && rm -rf /var/lib/apt/lists/*
WORKDIR /opt/nextscale
COPY pyproject.toml constraints.txt README.md __init__.py __init__.pyi py.typed ./
COPY infra infra
COPY operators operators
COPY tokenize_offline tokenize_offline
COPY packing packing
COPY trainer trainer
COPY pipelines pipelines
RUN pip install --no-cache-dir --constraint constraints.txt --editable '.[all]' 'ray[default]'

ENV RAY_USAGE_STATS_ENABLED=0
ENTRYPOINT ["nextscale"]
