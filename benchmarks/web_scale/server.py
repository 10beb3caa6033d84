"""A chat server that answers at once. It prints its address, and runs until its input is closed."""

import json
import random
import sys

from tests.simulated_server import SimulatedServer

_NOUNS = "boat window tree street table cloud bridge field lamp wall river door path roof".split()
_ADJECTIVES = "small pale wooden distant bright narrow old green quiet tall rough wide".split()
_PLACES = "stands beside|lies behind|appears above|rests near|is visible below|faces".split("|")
_NUM_SENTENCES = 12  # An answer has about 120 tokens.


def describe(_: dict) -> tuple[int, bytes]:
    sentences = []
    for _ in range(_NUM_SENTENCES):
        first, second = (f"{random.choice(_ADJECTIVES)} {random.choice(_NOUNS)}" for _ in range(2))
        sentences.append(f"The {first} {random.choice(_PLACES)} the {second}.")
    choice = {"message": {"content": " ".join(sentences)}, "finish_reason": "stop"}
    return 200, json.dumps({"choices": [choice], "usage": {"completion_tokens": 120}}).encode()


if __name__ == "__main__":
    with SimulatedServer(describe, slots=1024).serving() as server:
        print(server.url, flush=True)
        sys.stdin.read()
