"""A server for captions and judges that reads the markers in its images, and counts its answers."""

import base64
import json
import math
import threading
from typing import Any

from tests.chat_server import answer_trial, completion, image_urls
from tests.pipelines.histories import media
from tests.pipelines.histories.questions import Question


class MarkerServer:
    """Pass `respond` to `chat_server`, and do not hide the trials, which an outage affects too."""

    def __init__(self) -> None:
        self.answers_until_outage = math.inf
        self._answered: list[Question] = []
        self._lock = threading.Lock()

    def take_answered(self) -> list[Question]:
        """Return the question of each answer since the last call."""
        with self._lock:
            answered = self._answered
            self._answered = []
        return answered

    def respond(self, request: Any) -> tuple[int, bytes]:
        with self._lock:
            if not self.answers_until_outage:
                return 503, b"unavailable"
            trial_answer = answer_trial(request)
            if trial_answer:
                return 200, trial_answer
            question = _read_question(request)
            self._answered.append(question)
            self.answers_until_outage -= 1

        if "response_format" in request:
            return 200, completion(json.dumps({"reasons": question.answer, "sharpness": 4}))
        return 200, completion(question.answer)


def _read_question(request: Any) -> Question:
    images = (base64.b64decode(url.partition(",")[2]) for url in image_urls(request))
    contents = tuple(map(media.read_image, images))
    prompt = request["messages"][-1]["content"][-1]["text"]
    return Question(request["model"], contents, prompt.splitlines()[0])
