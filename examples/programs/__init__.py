"""An example modality: files of source code. Copy this folder to ``pipelines/`` to add it."""

from nextscale.pipelines.features import Registration

REGISTRATION = Registration(media="program", modality=f"{__name__}.modality:Programs")
