"""Conversations about images. This folder needs `texts` and `web`."""

from nextscale.pipelines.features import Registration

REGISTRATION = Registration(
    media="conversation",
    modality="nextscale.pipelines.conversations.modality:Conversations",
    position=3,
)
