"""A deprecated call of ours fails the tests, unless a bound in pyproject.toml covers it."""

import ast
import re
import tomllib
import warnings
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from nextscale.infra.image.pillow_settings import decoding
from nextscale.pipelines.engine.dataflow import without_deprecation

ROOT = Path(__file__).parents[1]
FOLDERS = "infra operators tokenize_offline packing trainer pipelines tools lab "
FOLDERS += "examples benchmarks docs"
# These are all filters that hide warnings outside of the tests, by file.
HIDDEN = {
    # A test below checks the bound for this one.
    "pipelines/engine/dataflow.py": ["'`ray_remote_args` is deprecated .* in Ray 2.64'"],
    # DeepSpeed calls these functions, and we do not.
    "trainer/engine.py": ["'.*(all_gather_into|reduce_scatter)_tensor', FutureWarning"],
    # These categories are not for deprecations.
    "infra/image/pillow_settings.py": ["UserWarning", "RuntimeWarning"],
    "benchmarks/loaders.py": ["UserWarning", "ResourceWarning"],
}


def list_hiding_filters(source):
    """Return the other arguments of each call that makes the module `warnings` ignore something."""
    filters = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and "warnings" in ast.unparse(node.func):
            values = [*node.args, *(keyword.value for keyword in node.keywords)]
            arguments = [ast.unparse(value) for value in values]
            if "'ignore'" in arguments:
                arguments.remove("'ignore'")
                filters.append(", ".join(arguments))
    return filters


def is_allowed(package, release, extra):
    """Return whether an extra of pyproject.toml can be installed with a release of a package."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    requirements = map(Requirement, project["optional-dependencies"][extra])
    return all(release in item.specifier for item in requirements if item.name == package)


def test_no_other_warning_is_hidden():
    """Replace a deprecated call if you can. Otherwise, add a bound, and test it in this file."""
    hidden = {}
    for folder in FOLDERS.split():
        for path in (ROOT / folder).rglob("*.py"):
            source = path.read_text()
            filters = list_hiding_filters(source) if "warnings" in source else []
            if filters:
                hidden[str(path.relative_to(ROOT))] = filters
    assert hidden == HIDDEN


def test_the_bound_excludes_the_ray_that_removes_our_retry_options(ray_session):
    import ray

    dataset = ray.data.from_items([1])
    with pytest.warns(DeprecationWarning, match="ray_remote_args") as caught:
        dataset.map_batches(lambda batch: batch, max_retries=1)
    [release] = re.findall(r"removed in Ray (\d+\.\d+)", str(caught[0].message))
    assert not is_allowed("ray", release, extra="curate")
    assert is_allowed("ray", ray.__version__, extra="curate")

    with without_deprecation():
        dataset.map_batches(lambda batch: batch, max_retries=1)


@pytest.mark.parametrize("options", [{"concurrency": 1}, {"ray_remote_args_fn": dict}])
def test_other_deprecated_arguments_of_ray_fail(ray_session, options):
    import ray

    with without_deprecation(), pytest.raises(DeprecationWarning):
        ray.data.from_items([1]).map_batches(lambda batch: batch, **options)


def test_decoding_does_not_hide_deprecations():
    with decoding, pytest.raises(DeprecationWarning):
        warnings.warn("This function is deprecated.", DeprecationWarning, stacklevel=1)
