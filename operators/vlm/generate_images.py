"""Request images from a text-to-image endpoint, and write them to the workspace."""

import base64
import binascii
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import wait
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import WORKSPACE, digest, hash_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.accounting import USED
from nextscale.infra.tables.answer_store import Row
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import canonical
from nextscale.operators.columns import append_results
from nextscale.operators.image.blocklist import Blocklist, listed_error
from nextscale.operators.operator import Operator
from nextscale.operators.vlm.answers import read_sample_ids
from nextscale.operators.vlm.client import Client, Request
from nextscale.operators.vlm.endpoint import Endpoint, EndpointError
from nextscale.operators.vlm.stored_answers import (
    SAVE_S,
    Answer,
    AnswerKey,
    StoredAnswers,
    current_answers,
    with_own_seed,
)
from nextscale.operators.vlm.trial import require_answer
from nextscale.operators.web.download_images import (
    LOCATION,
    DownloadImages,
    move_samples,
    previous_rows,
    write_images,
)

TEST_PROMPT = "A white disc on a blue ground."
_STAGE = "generate"


@dataclass(frozen=True, kw_only=True)
class GenerateImages(Endpoint, Operator):
    """Generate an image for each caption, store it in the workspace, and point the row to it.

    The endpoint must implement OpenAI's images API (``/images/generations``). Each row with the
    same caption gets its own image. Row errors have the stage ``generate``, and the type no_caption
    or the type of an `EndpointError`. Raises ConfigError for invalid parameters.
    """

    reads: ClassVar[tuple[str, ...]] = (*LOCATION, "caption", "metadata", "error")
    writes: ClassVar[pa.Schema] = DownloadImages.writes
    version: ClassVar[int] = 1
    sends_requests: ClassVar[bool] = True
    asks_model: ClassVar[bool] = True
    not_in_output: ClassVar[tuple[str, ...]] = (
        *Endpoint.not_in_output,
        *("workspace", "blocklist", "has_key_column", "other_sources"),
    )

    # URL of the endpoint without `/images/…`, such as `http://localhost:8000/v1`, or a
    # list of the URLs of several servers with the same model.
    base_url: str | tuple[str, ...] = field()
    model: str = field()  # Name of the model on the server.
    # Image width and height in pixels, in the endpoint's notation. With null, the server chooses.
    size: str | None = "1024x1024"
    # Further fields of the request, such as ``quality: high``. Each request derives its own seed
    # from a ``seed``.
    options: dict[str, Any] = field(default_factory=dict)
    workspace: str = ""  # Workspace to which the images are written. Set automatically.
    blocklist: Blocklist | None = None  # Listed inputs are never sent. Set automatically.
    has_key_column: bool = False  # Whether the source names its rows. Set automatically.
    # The recipe's other sources, whose images this one does not share. Set automatically.
    other_sources: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.options.get("n", 1) != 1:
            raise ConfigError(
                f"`options.n` is {self.options['n']}, but a row only keeps one image: remove it, "
                "and repeat the row in the source for each candidate"
            )

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Generate the images that the workspace does not have yet."""
        errors = batch["error"].to_pylist()
        stored = current_answers() or StoredAnswers(Storage(self.workspace))
        keys = self.plan(batch, errors)

        # A row keeps its image while its request is the same, also if `answers/` was deleted.
        downloads = {}
        for row, previous in enumerate(previous_rows(batch)):
            earlier = previous.get("downloads")
            if row in keys and earlier and earlier[0]["message"] == keys[row].subject:
                [downloads[row]] = earlier
                del keys[row]

        answers = stored.find(keys.values())
        lost = {key for key, answer in answers.items() if not _read_stored(stored, answer)}
        stored.discard(lost)
        answers = {key: answer for key, answer in answers.items() if key not in lost}
        missing = {key: row for row, key in keys.items() if key not in answers}
        answers |= self._generate(batch, missing, stored)
        for row, key in keys.items():
            errors[row] = answers[key].error
            if errors[row] is None:
                downloads[row] = self._to_download(key, answers[key], stored)

        results = [[downloads[row]] if row in downloads else [] for row in range(len(batch))]
        batch = self._point_to(batch, downloads)
        return append_results(batch, self.writes, {"downloads": results}, errors)

    def plan(self, batch: pa.Table, errors: list[Any]) -> dict[int, AnswerKey]:
        """Return the key of each row's image. A row that gets none has an entry in ``errors``."""
        inputs = {row: self._inputs(batch, row) for row, error in enumerate(errors) if not error}
        hashes = {row: tuple(map(hash_file, files)) for row, files in inputs.items()}
        removed = forgotten.find(Storage(self.workspace), chain.from_iterable(hashes.values()))
        matcher = self.blocklist.open() if self.blocklist else None
        names = {"source", "key", "occurrence", "caption", "metadata"}
        samples = batch.select(sorted(names.intersection(batch.column_names))).to_pylist()

        keys = {}
        for row in inputs:
            caption = samples[row]["caption"] or ""
            listed_kind = matcher and matcher.match(samples[row]["metadata"], (), inputs[row])
            if removed.intersection(hashes[row]):
                errors[row] = forgotten.ERROR  # A removed image must not reach a server again.
            elif listed_kind:
                errors[row] = listed_error(listed_kind)
            elif caption.strip():
                subject = f"request {digest(caption, *hashes[row])}"
                key = self.identify_image(subject, vars(self), samples[row])
                keys[row] = key._replace(content_hashes=hashes[row])
            else:
                message = "the row has no text from which to generate"
                errors[row] = {"stage": _STAGE, "type": "no_caption", "message": message}

        stored = current_answers()
        if stored is None or not (self.other_sources or self.has_key_column):
            return keys
        paid = defaultdict(list)
        for stored_row in stored.find_rows("subject", {key.subject for key in keys.values()}):
            paid[stored_row["question"]].append(stored_row)
        return {row: self._choose_draw(key, samples[row], paid) for row, key in keys.items()}

    def _choose_draw(
        self, key: AnswerKey, sample: Mapping[str, Any], paid: Mapping[str, Sequence[Row]]
    ) -> AnswerKey:
        """Return a row's key, given the stored results about its subject by their question."""
        own_key = key._replace(question=digest(key.question, sample["source"]))
        payers = {row["table"] for row in paid[key.question]}
        is_taken = payers and payers <= set(map(Tables.SAMPLES.of, self.other_sources))
        return own_key if is_taken or paid[own_key.question] else key

    @classmethod
    def identify_image(
        cls, subject: str, settings: Mapping[str, Any], sample: Mapping[str, Any]
    ) -> AnswerKey:
        """Return the key under which an image is stored.

        Args:
            subject: Names the prompt and the input images.
            settings: The fields of the operator.
            sample: The image's row of `samples`.
        """
        question = [subject, *(settings[name] for name in ("model", "size", "options"))]
        question += cls._name_draw(settings, sample)
        return AnswerKey("image", subject, digest(canonical(question)))

    @staticmethod
    def _name_draw(settings: Mapping[str, Any], sample: Mapping[str, Any]) -> list[Any]:
        """Return what distinguishes the rows of a source that have equal requests."""
        return [sample.get("key"), sample.get("occurrence")]

    def _generate(
        self, batch: pa.Table, rows: Mapping[AnswerKey, int], stored: StoredAnswers
    ) -> dict[AnswerKey, Answer]:
        """Request the image of one row for each key. Those that arrive are stored in any case."""
        answers = {}
        requests = {}
        for key, row in rows.items():
            try:
                body = with_own_seed(self._body(batch["caption"][row].as_py()), key)
                requests[key] = self._request(body, self._inputs(batch, row))
            except DecodeError as error:
                answers[key] = Answer.from_error(error.type, f"an input image: {error}", _STAGE)
        if not requests:
            return answers

        sample_ids = read_sample_ids(batch)
        arrived: dict[AnswerKey, bytes | EndpointError] = {}

        def save() -> None:
            images = {}
            for key in arrived.copy():  # The client's thread may add more.
                result = arrived.pop(key)
                if isinstance(result, EndpointError):
                    answers[key] = Answer.from_error(result.type, result.message, _STAGE)
                else:
                    images[key] = result
            USED["generated_images"] += len(images)
            locations = write_images(stored.store.storage.root, images.values()) if images else []
            for key, location in zip(images, locations, strict=True):
                image = location | {"unix_s": time.time()}
                answers[key] = Answer(self.addresses[0], None, None, model=self.model, image=image)
                hashes = (*key.content_hashes, location["content_hash"])
                stored.add(key._replace(content_hashes=hashes), answers[key], sample_ids[rows[key]])
            stored.save()

        try:
            with Client(self, probe=self._test_request()) as client:
                waiting = {
                    client.submit(request, partial(arrived.__setitem__, key))
                    for key, request in requests.items()
                }
                while waiting:
                    done, waiting = wait(waiting, SAVE_S)
                    for future in done:
                        future.result()
                    save()
        finally:
            save()
        return answers

    def _to_download(self, key: AnswerKey, answer: Answer, stored: StoredAnswers) -> dict[str, Any]:
        """Describe a generated image like a downloaded one."""
        location = dict(answer.image or {})
        if stored.store.storage != Storage(self.workspace):  # An estimate has its own workspace.
            location |= write_images(self.workspace, [_read_stored(stored, answer)])[0]
        url = f"{answer.text} {answer.model}"
        return location | {"status": "ok", "url": url, "message": key.subject}

    def try_servers(self, *, is_other_node: bool = False) -> None:
        """Generate one image on each server. Raises ConfigError with a fix if that fails."""
        request = self._test_request()
        for url in self.addresses:
            at_url = replace(self, base_url=url)
            require_answer(at_url, request, self.model, is_other_node=is_other_node)

    def _body(self, prompt: str) -> dict[str, Any]:
        size = {"size": self.size} if self.size else {}
        return {"prompt": prompt, "model": self.model, **size, **self.options}

    # `GenerateEdits` overrides the remaining methods.
    def _inputs(self, batch: pa.Table, row: int) -> list[bytes]:
        """Return the image files that a row's request contains."""
        return []

    def _request(self, body: dict[str, Any], inputs: Sequence[bytes]) -> Request[bytes]:
        return Request("/images/generations", body, read_image)

    def _test_request(self) -> Request[bytes]:
        return self._request(self._body(TEST_PROMPT), [])

    def _point_to(self, batch: pa.Table, images: Mapping[int, Mapping[str, Any]]) -> pa.Table:
        """Return the batch with the location of each row's generated image."""
        return move_samples(batch, images)


def _read_stored(stored: StoredAnswers, answer: Answer) -> bytes:
    """Return the file of a generated image, or no bytes if it has been deleted or damaged."""
    assert answer.image is not None
    path = answer.image["uri"].removeprefix(WORKSPACE)
    try:
        image = stored.store.storage.read(path, answer.image["offset"], answer.image["length"])
    except FileNotFoundError:
        return b""
    return image if hash_file(image) == answer.image["content_hash"] else b""


def read_image(body: Any, _latency_s: float) -> bytes:
    """Return the encoded image in a response. Raises ValueError if it has none."""
    try:
        return base64.b64decode(body["data"][0]["b64_json"])
    except LookupError, TypeError, binascii.Error:
        raise ValueError(
            "the response contains no image in base64 (some endpoints need "
            "`options: {response_format: b64_json}`)"
        ) from None
