"""Audit the mix of packs from their shards: a recipe, its growth, a mixture and a Ray Dataset.

python -m benchmarks.mix_audit [IMAGES]
"""

import os
import sys
import tempfile
from contextlib import chdir

import ray

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.summary.mix import describe_mix, load_mix
from tests.chat_server import chat_server
from tests.pipelines.mix_audit import project


def main() -> None:
    num_images = int(sys.argv[1]) if len(sys.argv) > 1 else 20_016
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, sys.path))  # Workers need the stubs.
    with tempfile.TemporaryDirectory() as folder, chdir(folder), chat_server(project.echo) as url:
        faults = dict(project.audit_recipes(num_images, url))
        print(describe_mix(load_mix(Storage("workspace"), "packs/images-64")))
        with ray.init(address="local", include_dashboard=False):
            faults["Ray Dataset"] = project.audit_ray_dataset(num_images, url)
    for name, failed_checks in faults.items():
        print(f"{name}: {'; '.join(failed_checks) or 'all checks pass'}")
    sys.exit(any(faults.values()))


if __name__ == "__main__":
    main()
