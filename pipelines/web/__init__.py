"""Web pages, in which texts and images alternate. This folder needs `texts`."""

from nextscale.pipelines.features import Registration

REGISTRATION = Registration(
    media="web",
    modality="nextscale.pipelines.web.modality:WebDocuments",
    position=2,
)
