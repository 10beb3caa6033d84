"""The exported model of the tests of training."""

from tests.pipelines.phases.train.conftest import model, workspace, write_packs

__all__ = ["model", "workspace", "write_packs"]
