"""Real servers: SeaweedFS, hosts in network namespaces, and Slurm."""

import pytest

from nextscale.infra.store.storage import Storage
from tests.clusters.hosts import open_hosts
from tests.clusters.store import Proxy, new_bucket, seaweedfs


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("seaweedfs")):
        yield


@pytest.fixture
def bucket(store):
    return new_bucket()


@pytest.fixture
def workspace(bucket):
    return Storage(bucket.path("ws"))


@pytest.fixture
def proxy(store):
    with Proxy() as proxy:
        yield proxy


@pytest.fixture
def hosts():
    with open_hosts() as hosts:
        yield hosts
