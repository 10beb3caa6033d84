"""Fixtures of all tests: real images, one Ray session, one S3 server.

The tests run in several processes. All tests that use the Ray session share one of them.
"""

import gc
import itertools
import json
import logging
import math
import os
import pickle
import shutil
import subprocess
import sys
import textwrap
import time
import warnings
from collections import defaultdict
from collections.abc import Generator, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from threadpoolctl import threadpool_limits

from benchmarks.local_traffic import keep_traffic_local
from nextscale.examples.demo.clips import make_clips
from nextscale.examples.demo.folders import DemoFile
from nextscale.infra import waiting
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import HubOfflineError, find_checkpoint
from nextscale.infra.telemetry import OPT_OUTS
from nextscale.pipelines.engine import in_process, session
from nextscale.pipelines.engine.unit_types import Summary, Unit
from nextscale.pipelines.engine.workers import UnitWorker
from nextscale.pipelines.recipes import recipe as recipe_module
from nextscale.tests.model_hub import Hub, serve_hub
from nextscale.tokenize_offline.tokenizers.latent import Latent
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from nextscale.tools.commands.cli import show_messages

CAPTIONS = {
    "skimage/data/astronaut.png": "An astronaut in an orange suit before a flag and a shuttle.",
    "skimage/data/chelsea.png": "A tabby cat looks to the left.",
    "skimage/data/coffee.png": "A cup of coffee on a saucer with a spoon.",
    "skimage/data/rocket.jpg": "A rocket on its launch pad at night.",
    "skimage/data/camera.png": "A man with a camera on a tripod.",
    "skimage/data/retina.jpg": "The back of an eye.",
    "sklearn/datasets/images/china.jpg": "A Chinese palace behind trees.",
    "sklearn/datasets/images/flower.jpg": "A pink dahlia.",
}

# A busy machine must not fail a test.
settings.register_profile(
    "untimed",
    settings.default,
    deadline=None,
    suppress_health_check=[*settings().suppress_health_check, HealthCheck.too_slow],
)
settings.load_profile("untimed")

keep_traffic_local()
os.environ.update(OPT_OUTS)  # Tests also start libraries themselves, such as ONNX Runtime.

# Images for containers often set this. Hundreds of processes would compile all modules again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Waiting for the disk after each of thousands of files would take minutes.
os.fsync = lambda _: None

# With their lower priority, Ray's workers would wait for all other tests.
os.environ.setdefault("RAY_worker_niceness", "0")

# The load and the GPUs of a machine must not decide whether a test starts Ray.
session.MIN_SECONDS = math.inf
session.has_local_gpus = lambda: False
# Neither must they decide the sizes of units.
in_process.FIRST_UNIT_ROWS = 10**9
in_process.UNIT_S = 1e12
# The bundled tokenizer needs no download. `test_default_tokenizer` has the real default.
recipe_module.DEFAULT_TOKENIZER = Nextscale()
_current_fixtures: list[str] = []

if "PYTEST_XDIST_WORKER" in os.environ:
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # Each process has one core.
    threadpool_limits(1, "blas")  # NumPy has already read this variable.


@pytest.fixture(scope="session", autouse=True)
def ray_folder() -> Iterator[None]:
    """Keep Ray's files apart. `ray start` would replace the user's pointer to a cluster."""
    # Not in pytest's folder, because the paths of sockets must be short.
    folder = TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True)
    with folder as path, pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_TMPDIR", path)
        yield


@pytest.fixture
def list_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of the prepared blocklists, instead of that of the user."""
    monkeypatch.setenv("NEXTSCALE_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


def published(model: str) -> str:
    """Download a model, or skip the test if the hub is not reachable."""
    try:
        find_checkpoint(model).download()
    except HubOfflineError as error:
        pytest.skip(str(error))
    return model


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[Hub]:
    with serve_hub(tmp_path / "hub-cache") as hub:
        yield hub


@pytest.fixture(scope="session")
def siglip2() -> str:
    return published("google/siglip2-base-patch16-224")


@pytest.fixture(scope="session")
def smolvlm() -> str:
    return published("HuggingFaceTB/SmolVLM-256M-Instruct")


@pytest.fixture(scope="session")
def sd_vae() -> str:
    """Download the default autoencoder, or skip the test if the hub does not provide it."""
    tokenizer = Latent()
    try:
        _ = tokenizer.files.folder
    except ConfigError as error:
        pytest.skip(str(error))
    return tokenizer.model


@pytest.fixture(autouse=True)
def import_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """Loading a plugin extends the path. Later tests must not depend on that."""
    monkeypatch.setattr(sys, "path", list(sys.path))


@pytest.fixture(scope="session", autouse=True)
def messages() -> None:
    """Print the messages of nextscale as its command line does, whatever the machine's speed."""
    show_messages()
    waiting.NOTICE_S = 3600


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    _current_fixtures[:] = getattr(item, "fixturenames", ())


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Function, nextitem: pytest.Function | None) -> None:
    """End Ray after its last test, because an idle session takes a tenth of a core.

    Only with xdist do the tests of Ray follow each other (see `tiers.group_of`).
    """
    if "PYTEST_XDIST_WORKER" not in os.environ or nextitem is None:
        return
    if "ray_session" in item.fixturenames and "ray_session" not in nextitem.fixturenames:
        [fixture] = item._fixtureinfo.name2fixturedefs["ray_session"]
        fixture.finish(item._request)


def pytest_sessionstart() -> None:
    """Pause the garbage collector, which would scan all modules repeatedly while they load."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Hide the tests and modules from the garbage collector, whose scans stop all threads."""
    gc.collect()
    gc.freeze()
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    """Also hide a large library that a test has imported from the garbage collector."""
    num_modules = len(sys.modules)
    result = yield
    if len(sys.modules) - num_modules > 100:
        gc.collect()
        gc.freeze()
    return result


def pytest_unconfigure() -> None:
    """Let Python free the hidden objects, because Triton would list its own as leaks."""
    gc.unfreeze()


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """End with one line for each reason of skipped tests, instead of one for each test."""
    files = defaultdict(list)
    for report in terminalreporter.stats.get("skipped", ()):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        files[reason].append(Path(report.nodeid.partition("::")[0]).name)
    for reason, names in sorted(files.items()):
        listed = textwrap.shorten(", ".join(sorted({*names})), 80, placeholder=" …")
        terminalreporter.write_line(f"skipped {len(names)}: {reason} ({listed})")


@pytest.fixture(scope="session")
def assets() -> Path:
    """The folder NEXTSCALE_ASSETS, with larger real files. Tests are skipped without it."""
    beside = Path(__file__).parents[1].parent / "shared/assets"
    path = Path(os.environ.get("NEXTSCALE_ASSETS", beside))
    if not path.is_dir():
        pytest.skip("needs large photographs, clips and weights, which are not in the repository")
    return path


@pytest.fixture(scope="session")
def photos(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Eight images from installed packages, with captions in sidecar files; do not write here."""
    folder = tmp_path_factory.mktemp("photos")
    for number, (name, caption) in enumerate(CAPTIONS.items()):
        package, _, inner = name.partition("/")
        module = __import__(package)
        image = Path(module.__file__ or "").parent / inner
        shutil.copy(image, folder / image.name)
        if number % 2:
            (folder / f"{image.stem}.txt").write_text(caption + "\n")
        else:
            metadata = {"caption": caption, "package": package}
            (folder / f"{image.stem}.json").write_text(json.dumps(metadata))
    return folder


@pytest.fixture
def without_summaries() -> Iterator[None]:
    """Runs of this process skip work that cannot change a table, such as their summary."""
    from tests.pipelines.skipped_summaries import skip_summaries  # This imports the pipelines.

    with skip_summaries():
        yield


@pytest.fixture(scope="session")
def demo_clips() -> dict[str, DemoFile]:
    """The clips of the demo by name. Encoding them takes 7 s."""
    return {clip.name: clip for clip in make_clips()}


@pytest.fixture
def in_stages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets every second unit of this process pass through separate stages, as with GPUs."""
    counter = itertools.count()
    run_unit = UnitWorker.run_unit

    def alternate(worker: UnitWorker, unit: Unit) -> Summary:
        if next(counter) % 2:
            return run_unit(worker, unit)
        work = pickle.loads(pickle.dumps(worker.prepare(unit)))
        UnitWorker(worker.job).infer([work])
        return UnitWorker(worker.job).finish(pickle.loads(pickle.dumps(work)))

    monkeypatch.setattr(UnitWorker, "run_unit", alternate)


@pytest.fixture(scope="session")
def ray_session(s3_server: str) -> Iterator[None]:
    """One Ray session for all tests, with 4 CPUs and 2 GPUs that do not exist.

    It starts after the S3 server, because its workers keep the variables of that moment. While
    it is open, tests without this fixture do not see it, and compute in their own process.
    """
    from nextscale.infra import cluster, nodes
    from nextscale.infra.global_settings import STORE_WAIT
    from nextscale.pipelines.engine import small_phases

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_OVERRIDE_RESOURCES", '{"GPU": 2}')
        patch.setenv("RAY_health_check_period_ms", "300")  # a killed node is lost after 5 checks
        # Ray would end all but 4 idle workers, and each new one imports for 4 s.
        patch.setenv("RAY_num_workers_soft_limit", "8")
        # Only pools with `num_gpus` use them, because each actor needs seconds to start.
        patch.setattr(nodes, "default_gpus", lambda: 0.0)
        patch.setattr(session, "is_ray_open", lambda: "ray_session" in _current_fixtures)
        patch.setattr(small_phases, "MAX_UNITS", 0)  # The tests' small phases stand for large ones.
        _fail_at_ray_deprecations(patch)
        with cluster.session(num_cpus=4):
            patch.delenv("RAY_OVERRIDE_RESOURCES")
            patch.delenv(STORE_WAIT)  # for tests of stores that do not answer
            yield


def _fail_at_ray_deprecations(patch: pytest.MonkeyPatch) -> None:
    """Turn Ray's deprecations into errors, including those that it only writes to a hidden log."""
    from ray.util.annotations import RayDeprecationWarning

    # The import of Ray adds a filter that would precede ours during the first test.
    warnings.simplefilter("error", RayDeprecationWarning)
    log_warning = logging.Logger.warning

    def warn(logger: logging.Logger, message: object, *arguments: Any, **options: Any) -> None:
        if logger.name.startswith("ray.") and "deprecated" in str(message):
            warnings.warn(str(message), RayDeprecationWarning, stacklevel=2)
        log_warning(logger, message, *arguments, **options)

    patch.setattr(logging.Logger, "warning", warn)


@pytest.fixture(scope="session")
def s3_server() -> Iterator[str]:
    """The address of a real S3 server process, which the AWS variables select from now on."""
    from nextscale.infra.store.s3 import S3Client

    command = [sys.executable, str(Path(__file__).with_name("s3_server.py"))]
    server = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    port = server.stdout.readline().strip()
    assert port, "the S3 server did not start"
    address = f"http://127.0.0.1:{port}"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", address)
        patch.setenv("AWS_ACCESS_KEY_ID", "testing")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "testing")
        patch.setenv("AWS_DEFAULT_REGION", "us-east-1")
        S3Client.clear_instance_cache()  # clients without this address
        yield address
    server.kill()
    server.communicate()


@pytest.fixture
def s3(s3_server: str) -> str:
    """An empty bucket, ``s3://…``. All tests use one client, because creating it takes 0.3 s."""
    from nextscale.infra.store.s3 import S3Client

    client: Any = S3Client(use_listings_cache=False)
    bucket = f"test-{time.time_ns():x}"
    client.mkdir(bucket)
    return f"s3://{bucket}"


@pytest.fixture
def write_module(tmp_path, monkeypatch):
    """Return a function that writes code to a module with a new name, and returns that name."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    name = f"lab_{abs(hash(tmp_path))}"

    def write(code):
        Path(f"{name}.py").write_text(code)
        return name

    yield write
    sys.modules.pop(name, None)
