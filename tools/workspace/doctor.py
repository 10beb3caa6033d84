"""``nextscale doctor``: check the installation, the machine, the store and the cluster."""

import importlib.metadata
import importlib.util
import os
import re
import shutil
import subprocess
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from tempfile import gettempdir

from nextscale.infra.errors import ConfigError, NextscaleError
from nextscale.infra.installation import install_command
from nextscale.infra.networks.devices import choose_device, describe_missing_gpu
from nextscale.infra.networks.memory import local_memory_bytes
from nextscale.infra.store.object_versions import describe_kept_versions
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.leases import check_lease_support, require_exclusive_create
from nextscale.infra.user_errors import explain_errors, require_packages
from nextscale.infra.wording import count_of
from nextscale.pipelines.engine.session import WAIT_S
from nextscale.pipelines.recipes.built_in import is_recipe
from nextscale.pipelines.recipes.locate import workspace_path

MIN_MEMORY_GB = 8  # This is enough for the driver, Ray, and two workers with SigLIP 2.
MIN_DISK_GB = 5  # This is enough for the default models and the tables of a small dataset.
HUB_MODEL = "google/siglip2-base-patch16-224"
# Matches `package[its,extras]>=1; extra == "name"`, but no other condition, such as on Python.
_REQUIREMENT = re.compile(r"([\w.-]+)(?:\[(.*)\])?[^;]*; extra == .(\w+).")


def run_checks(
    recipe: str | None = None, ray_address: str | None = None, overrides: Sequence[str] = ()
) -> Iterator[tuple[str, bool, str]]:
    """Yield the name of each check, whether it has passed, and its result or the fix."""
    if recipe and not is_recipe(recipe):
        raise ConfigError(f"`{recipe}` is not a recipe: name a file such as images.yaml")
    storage = Storage(workspace_path(recipe or ".", overrides))
    checks: dict[str, Callable[[], str]] = {
        "extras": check_extras,
        "devices": check_devices,
        "tokenize": check_tokenizer_speed,
        "memory": check_memory,
        "disk": partial(check_disk, storage),
        "hub": check_hub,
        "store": partial(check_store, storage),
    }
    if recipe:
        checks["recipe"] = partial(check_recipe, recipe, overrides)
    checks["cluster"] = partial(check_cluster, ray_address, storage)

    for name, check in checks.items():
        try:
            with explain_errors():
                result = check()
        except NextscaleError as error:
            yield name, False, str(error)
        else:
            yield name, True, result


def check_extras() -> str:
    """Report which of nextscale's pip extras are installed, and how to install the others."""
    packages_by_extra = defaultdict(list)
    for requirement in importlib.metadata.requires("nextscale") or ():
        match = _REQUIREMENT.fullmatch(requirement)
        if match:
            package, package_extras, extra = match.groups()
            packages_by_extra[extra].append((package, package_extras))

    def is_complete(extra: str) -> bool:
        for package, package_extras in packages_by_extra[extra]:
            if package == "nextscale":  # One of our extras includes others.
                is_installed = all(is_complete(name) for name in package_extras.split(","))
            else:
                is_installed = _has(package)
            if not is_installed:
                return False
        return True

    names = [extra for extra in packages_by_extra if extra not in ("all", "dev", "docs")]
    missing = [extra for extra in names if not is_complete(extra)]
    installed = ", ".join(extra for extra in names if extra not in missing) or "none"
    # vLLM needs NVIDIA GPUs, and would replace PyTorch with an older version.
    advised = [extra for extra in missing if extra != "vllm"]
    if not advised:
        return installed
    return f"{installed}. For the others: {install_command(*advised)}"


def _has(distribution: str) -> bool:
    """Return whether a Python package is installed, given its name on PyPI."""
    return any(importlib.metadata.distributions(name=distribution))


def check_devices() -> str:
    """Report cores and GPUs. Raises ConfigError if there is a GPU that PyTorch cannot use."""
    cores = f"{os.cpu_count()} cores"
    if importlib.util.find_spec("torch") is None:
        return f"{cores}; PyTorch is not installed"
    import torch

    names = [torch.cuda.get_device_name(number) for number in range(torch.cuda.device_count())]
    if not names and _driver_lists_gpus():
        raise ConfigError(f"nvidia-smi lists a GPU, but {describe_missing_gpu()}")
    return f"{cores}, {', '.join(names) or 'no GPU'}; PyTorch {torch.__version__}"


def check_tokenizer_speed() -> str:
    """Report how long the default visual tokenizer would take if this machine has no GPU."""
    if importlib.util.find_spec("diffusers") is None:
        return "needs the extra `tokenize`"
    if _driver_lists_gpus():
        return "uses the GPU: `nextscale estimate` measures its speed"
    from nextscale.tokenize_offline.tokenizers.latent import CPU_SECONDS_PER_IMAGE

    hours = 10_000 * CPU_SECONDS_PER_IMAGE / 3600 / (os.cpu_count() or 1)
    return (
        f"without a GPU, `latent` takes about {CPU_SECONDS_PER_IMAGE:.0f} CPU seconds "
        f"per image at resolution 256, or {hours:.1f} hours for 10,000 images here. "
        "`nextscale estimate` measures it"
    )


def _driver_lists_gpus() -> bool:
    """Return whether the NVIDIA driver reports a GPU, regardless of what PyTorch sees."""
    program = shutil.which("nvidia-smi")
    if program is None:
        return False
    listing = subprocess.run([program, "-L"], capture_output=True).stdout
    return b"GPU 0" in listing


def check_memory() -> str:
    """Report the memory of the machine or container. Raises ConfigError if it is too small."""
    size = local_memory_bytes()
    if size < MIN_MEMORY_GB * 1e9:
        raise ConfigError(
            f"{size / 1e9:.1f} GB are less than the {MIN_MEMORY_GB} GB that the default models "
            "need: add `--num-cpus 1` to your commands, or use `nextscale init --offline`"
        )
    return f"{size / 1e9:.0f} GB"


def check_disk(storage: Storage) -> str:
    """Report the free space for models, temporary files and tables. Raises ConfigError if low."""
    models = os.environ.get("HF_HOME", Path.home() / ".cache/huggingface")
    folders = {"models": (models, "HF_HOME"), "temporary files": (gettempdir(), "TMPDIR")}
    if storage.is_local:
        folders["tables"] = (storage.root, "`workspace`")

    sizes = []
    for content, (folder, setting) in folders.items():
        free_gb = shutil.disk_usage(_existing_parent(folder)).free / 1e9
        if free_gb < MIN_DISK_GB:
            raise ConfigError(
                f"{folder} has {free_gb:.1f} GB for {content}: free {MIN_DISK_GB} GB, or set "
                f"{setting} to another disk"
            )
        sizes.append(f"{free_gb:.0f} GB for {content}")
    return ", ".join(sizes)


def _existing_parent(folder: str | Path) -> Path:
    """Return the folder if it exists, or else its nearest ancestor that does."""
    path = Path(folder).absolute()
    return next(parent for parent in (path, *path.parents) if parent.exists())


def check_hub() -> str:
    """Check that models can be downloaded from the Hugging Face Hub, and report the result."""
    if importlib.util.find_spec("huggingface_hub") is None:
        return "not needed without the extra `models`"
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url

    from nextscale.infra.networks.hub import explain_download

    if constants.HF_HUB_OFFLINE:
        return "HF_HUB_OFFLINE is set: only downloaded models can be used"
    with explain_download(HUB_MODEL):
        get_hf_file_metadata(hf_hub_url(HUB_MODEL, "config.json"), timeout=20)
    return f"{constants.ENDPOINT} answers"


def check_store(storage: Storage) -> str:
    """Check that the workspace is writable, and has the exclusive file creation that locks need."""
    name = f".doctor-{uuid.uuid4().hex}"
    check_lease_support(storage)
    storage.check(writable=True)
    storage.create(name, b"")
    try:
        require_exclusive_create(storage, name, b"")
    finally:
        storage.remove(name)
    result = f"{storage.root} is writable, and supports leases"
    warning = describe_kept_versions(storage)
    return f"{result}. {warning}" if warning else result


def check_recipe(name: str, overrides: Sequence[str] = ()) -> str:
    """Check a recipe and its sources, and report how many of its tables are outdated."""
    # These modules need the extra `query`.
    from nextscale.pipelines.checks.small_images import describe_small_images
    from nextscale.pipelines.recipes.load import load_recipe
    from nextscale.pipelines.run import check

    recipe = load_recipe(name, overrides)
    checked = check(recipe, with_tokens=False)
    listings = checked.listings
    outdated = checked.outdated
    problem = describe_small_images(recipe, listings, outdated)
    if problem:
        raise ConfigError(problem)
    return f"valid, and its sources are readable; `curate` would update {len(outdated)} tables"


def check_cluster(address: str | None, storage: Storage) -> str:
    """Join a Ray cluster, and check that its nodes see the workspace and can use their GPUs."""
    if address is None:
        return "none: Ray starts on this machine when there is enough work. --ray checks a cluster"
    from nextscale.infra import cluster, nodes

    with cluster.session(address, wait_s=WAIT_S):
        if nodes.default_gpus():  # An autoscaler may have to start the first one.
            nodes.wait_for_workers("this check", 1, num_cpus=0, num_gpus=1)
        name = f".doctor-{uuid.uuid4().hex}"
        storage.write(name, b"")
        try:
            nodes.run_on_other_nodes(partial(_require_file, storage, name))
        finally:
            storage.remove(name)
        gpus = Counter(nodes.run_on_gpu_nodes(_try_gpu))
        tested = (f"{count_of(count, 'nodes')}: {result}" for result, count in gpus.items())
        return "; ".join([nodes.describe_session(), *tested])


def _try_gpu() -> str:
    """Compute on the GPU that Ray has reserved, and return its name. Raises ConfigError."""
    require_packages("torch")
    import torch

    device = choose_device()
    try:
        matrix = torch.ones(8, 8, device=device)
        (matrix @ matrix).sum().item()
    except RuntimeError as error:  # The GPU may be full, or too old for this build of PyTorch.
        cause = str(error).partition("\n")[0][:200]
        raise ConfigError(f"its GPU cannot compute ({cause}): repair or remove the node") from None
    return f"{torch.cuda.get_device_name(device)} works"


def _require_file(storage: Storage, name: str) -> None:
    """Raise ConfigError if this cluster node cannot see a file that the driver has written."""
    if not storage.exists(name):
        raise ConfigError(
            f"the files of {storage.root} are not visible: set `workspace` to an object store or "
            "a shared file system"
        )
