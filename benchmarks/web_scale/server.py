"""A chat server that answers at once. It prints its address, and runs until its input is closed.

Its argument is the number of sentences in an answer.
"""

import json
import random
import sys
from functools import partial

from tests.simulated_server import SimulatedServer

_NOUNS = "boat window tree street table cloud bridge field lamp wall river door path roof".split()
_ADJECTIVES = "small pale wooden distant bright narrow old green quiet tall rough wide".split()
_PLACES = "stands beside|lies behind|appears above|rests near|is visible below|faces".split("|")
_SENTENCE_TOKENS = 10


def describe(num_sentences: int, _: dict) -> tuple[int, bytes]:
    sentences = []
    for _ in range(num_sentences):
        first, second = (f"{random.choice(_ADJECTIVES)} {random.choice(_NOUNS)}" for _ in range(2))
        sentences.append(f"The {first} {random.choice(_PLACES)} the {second}.")
    choice = {"message": {"content": " ".join(sentences)}, "finish_reason": "stop"}
    usage = {"completion_tokens": num_sentences * _SENTENCE_TOKENS}
    return 200, json.dumps({"choices": [choice], "usage": usage}).encode()


if __name__ == "__main__":
    respond = partial(describe, int(sys.argv[1]))
    with SimulatedServer(respond, slots=1024).serving() as server:
        print(server.url, flush=True)
        sys.stdin.read()
