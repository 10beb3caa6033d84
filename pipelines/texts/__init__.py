"""Texts, instructions and chats."""

from nextscale.pipelines.features import Registration

REGISTRATION = Registration(
    media="text",
    modality="nextscale.pipelines.texts.modality:Texts",
    position=1,
    default_for=("jsonl",),
)
