"""The judge: rubrics, what the model is shown, and answers that must not become scores."""

import json
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.vlm.judge import Judge
from nextscale.operators.vlm.prompt import PROMPTS
from nextscale.operators.vlm.stored_answers import StoredAnswers

EDIT = {"edit_followed": 5, "edit_preserved": 2, "edit_natural": 4}
FAILED = {"stage": "probe", "type": "truncated", "message": "earlier"}


def pairs(count: int) -> pa.Table:
    """Different pairs of images, and a last row that failed before."""
    images = np.random.default_rng(0).integers(0, 256, (2, count, 8, 9, 3), np.uint8)
    return pa.table(
        {
            "sample_id": [str(i) for i in range(count)],
            "before": to_struct(list(images[0])),
            "after": to_struct(list(images[1])),
            "caption": [f"Paint wall {i} red." for i in range(count)],
            "error": pa.array([None] * (count - 1) + [FAILED], ERROR_TYPE),
        }
    )


def judge(server: Any, **settings: Any) -> Judge:
    settings = {"prompt": "judge_edit.txt", "images": ("before", "after"), **settings}
    return Judge(base_url=server.url, model="seer", max_retries=0, **settings)


def test_scores_and_reasons_come_from_the_answer(chat_server: Any) -> None:
    # The second reply has the same content, but quoted scores, listed reasons and extra text.
    answer = json.dumps({"reasons": "The wall is red, but the door is gone.", **EDIT})
    quoted = {name: str(score) for name, score in EDIT.items()}
    listed = json.dumps({"reasons": ["The wall is red,", "but the door is gone."], **quoted})
    chat_server.replies = [
        chat_server.answer(answer),
        chat_server.answer(f"Here are the scores:\n```json\n{listed}\n```\nI hope this helps!"),
    ]
    operator = judge(chat_server, concurrency=1)
    assert pickle.loads(pickle.dumps(operator)) == operator

    # The last row of `pairs` has failed earlier, so only two rows are sent.
    table = operator(pairs(3))
    assert table.select(list(EDIT)).to_pylist() == [EDIT, EDIT, dict.fromkeys(EDIT)]
    assert table["judge_reasons"].to_pylist()[:2] == ["The wall is red, but the door is gone."] * 2
    assert table["error"].to_pylist() == [None, None, FAILED]

    assert len(chat_server.requests) == 2

    # A request has both images, the rubric, and a JSON schema for the answer.
    [request] = [r for r in chat_server.requests if "wall 0" in json.dumps(r)]
    content = request["messages"][0]["content"]
    assert [part["type"] for part in content] == ["image_url", "image_url", "text"]
    assert '"edit_natural": <1 to 5>' in content[2]["text"]
    schema = request["response_format"]["json_schema"]["schema"]
    assert schema["required"] == ["reasons", *EDIT]  # The reasons come first.
    assert schema["properties"]["edit_followed"]["enum"] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        ("I cannot rate images of people.", "not JSON"),
        ("[5, 5, 5]", "no reasons"),
        (json.dumps(EDIT), "no reasons"),
        (json.dumps({"reasons": "", "edit_followed": 5, "edit_natural": 5}), "`edit_preserved` is"),
        (json.dumps({"reasons": "", **EDIT, "edit_natural": True}), "`edit_natural` is not a num"),
        (json.dumps({"reasons": "", **EDIT, "edit_natural": 6}), "not between 1 and 5"),
        ('{"reasons": "", "edit_followed": NaN}', "not between 1 and 5"),
        ('{"reasons": "cut', "not JSON"),
    ],
)
def test_an_unreadable_answer_fails_its_row_and_is_asked_again(
    chat_server: Any, stored: StoredAnswers, answer: str, message: str
) -> None:
    operator = judge(chat_server)
    readable = chat_server.answer(json.dumps({"reasons": "", **EDIT}))

    # Only the first reply is unreadable. Only the first of the two rows is sent.
    chat_server.replies = [chat_server.answer(answer)]
    chat_server.default = lambda body: readable
    table = operator(pairs(2))
    error = table["error"][0].as_py()
    assert (error["stage"], error["type"]) == ("judge", "unreadable_answer")
    assert message in error["message"]
    assert table.select(list(EDIT)).to_pylist()[0] == dict.fromkeys(EDIT)

    for _ in range(2):  # The second call uses the stored answer.
        assert operator(pairs(2)).select(list(EDIT)).to_pylist()[0] == EDIT
    assert len(chat_server.requests) == 2


def test_a_failed_request_leaves_its_row_without_scores(chat_server: Any) -> None:
    chat_server.default = lambda body: (500, {}, b"broken")
    table = judge(chat_server)(pairs(3))

    # The last row of `pairs` keeps its earlier error "truncated".
    assert [error["type"] for error in table["error"].to_pylist()] == [
        *["http_500"] * 2,
        "truncated",
    ]
    assert table["edit_followed"].null_count == 3


def test_a_rubric_can_ask_for_a_text_and_show_several_input_images(
    chat_server: Any, photos: Path
) -> None:
    """The rubric for subjects asks for an instruction, and shows all inputs of a pair."""
    files = [(photos / name).read_bytes() for name in ("coffee.png", "chelsea.png")]

    # The first row has two inputs, the second has a damaged input, and the third has failed.
    table = pairs(3).append_column("input_bytes", pa.array([files, [b"damaged"], files]))
    answer = {"reasons": "", "same_subject": 1}
    complete_answer = json.dumps(answer | {"subject_instruction": " Show it at night. "})
    operator = judge(
        chat_server, prompt="judge_same_subject.txt", images=("input_bytes", "after"), concurrency=1
    )
    chat_server.replies = [
        chat_server.answer(complete_answer),
        chat_server.answer(json.dumps(answer)),
    ]
    rated = operator(table)
    assert rated["subject_instruction"].to_pylist() == ["Show it at night.", None, None]
    assert [error and error["type"] for error in rated["error"].to_pylist()][:2] == [
        None,
        "unknown_format",
    ]

    # The only request shows the two inputs and the output.
    [request] = chat_server.requests
    part_types = [part["type"] for part in request["messages"][0]["content"]]
    assert part_types == ["image_url"] * 3 + ["text"]
    schema = request["response_format"]["json_schema"]["schema"]
    assert schema["required"] == ["reasons", "same_subject", "subject_instruction"]

    # The server's second reply lacks the instruction.
    [error] = operator(table.slice(0, 1))["error"].to_pylist()
    assert "`subject_instruction` is not a text" in error["message"]


def test_included_rubrics_are_valid_and_malformed_rubrics_are_refused() -> None:
    settings = {"base_url": "http://localhost:1/v1", "model": "seer"}
    for path in PROMPTS.glob("judge_*.txt"):
        rubric = Judge(prompt=path.name, **settings)

        # Each rubric writes a column besides the reasons, and only uses these (min, max) scales.
        assert len(rubric.writes) > 1
        assert {*rubric.scales.values()} <= {(1, 5), (0, 1), (0, 10)}

    # A choice must be one of the rubric's options.
    kind_judge = Judge(prompt="judge_edit_kind.txt", **settings)
    answer = {"reasons": "", "edit_kind": "Style"}
    assert kind_judge.read_scores(json.dumps(answer))["edit_kind"] == "Style"
    with pytest.raises(ValueError, match="not one of Local, Global, View, Text, Style"):
        kind_judge.read_scores(json.dumps(answer | {"edit_kind": "An art style"}))

    # Malformed rubrics and missing settings are refused.
    for rubric, message in (
        ("Rate this image.", "expected at least one"),
        ("a (1 to 5): A?\na (1 to 5): A?", "each once"),
        ("judge_reasons (1 to 5): Why?", "each once"),
        ("a (5 to 1): A?", "larger one"),
    ):
        with pytest.raises(ConfigError, match=message):
            Judge(prompt=rubric, **settings)
    with pytest.raises(ConfigError, match="`base_url` is empty"):
        build(Judge, {"model": "seer"})


def test_a_score_from_log_probabilities_is_the_expected_value(chat_server: Any) -> None:
    # Each argument maps the candidate tokens of one position to their probabilities.
    def reply(*positions: dict[str, float]) -> Any:
        content = [
            {
                "token": next(iter(shares)),
                "top_logprobs": [{"token": t, "logprob": np.log(p)} for t, p in shares.items()],
            }
            for shares in positions
        ]
        choice = {"message": {"content": "?"}, "logprobs": {"content": content}}
        return 200, {}, json.dumps({"choices": [choice]}).encode()

    rubric = "{caption}\nred (1 to 5): Is it red?\nsize (0 to 10): How large?\nkind (a | b): Which?"
    # `red` is (5 x 0.3 + 1 x 0.1) / 0.4 = 4, from the valid tokens at the second position. `size`
    # uses the letters A to K for 0 to 10, so it is the mean of K (10) and I (8).
    chat_server.replies = [
        reply({"I": 0.9, "1": 0.01}, {"5": 0.2, "The": 0.15, " 5": 0.1, "1": 0.1, "9": 0.1}),
        reply({"K": 0.5, "I": 0.5}),
        reply({"B": 0.6, "A": 0.4}),
        # This reply, for the second row, has no log-probabilities.
        chat_server.answer("5"),
    ]
    operator = judge(chat_server, prompt=rubric, logprobs=True, concurrency=1)
    first, second, _ = operator(pairs(3)).select(["red", "size", "kind", "error"]).to_pylist()
    assert first == {"red": pytest.approx(4), "size": pytest.approx(9), "kind": "b", "error": None}
    assert "no log-probabilities" in second["error"]["message"]

    # Each question of the rubric is sent in a request of its own.
    text = chat_server.requests[0]["messages"][0]["content"][-1]["text"]
    assert text == "Paint wall 0 red.\nIs it red?\n\nAnswer with one number from 1 to 5."
