"""Reduce a model's answer to its content, without reasoning, talk to the user or Markdown."""

import re

from nextscale.operators.vlm.ocr_agreement import is_on_page

_START_OF_REASONING = re.compile(
    r"<(?:seed:)?think(?:ing)?>|\[THINK\]|◁think▷|<\|channel\|?>(?:analysis|thought)"
)
_END_OF_REASONING = re.compile(
    r"</(?:seed:)?think(?:ing)?>|\[/THINK\]|◁/think▷|<\|channel\|>final<\|message\|>|<channel\|>"
)
_END_OF_TURN = re.compile(r"<\|(?:im_end|eot_id|endoftext)\|>|<end_of_(?:turn|utterance)>")
_SPECIAL_TOKEN = re.compile(
    r"<[|｜][^<>\s]{1,40}[|｜]>|</?answer>|<(eos|bos|pad|unk|image|(start|end)_of_\w+)>|</s>\s*$"
)

_RULE = re.compile(r"^ *([-*_] *){3,}$", re.MULTILINE)
# A heading is also a line that is entirely bold, unless it describes something or is the last line.
_HEADING = re.compile(
    r"^ *(#{1,6} .*|\*\*(?!An? )[^*\n]{0,60}[^*\n.!?]\*\*:? *)\n(?=\s*\S)", re.MULTILINE
)
_BLOCK_MARKER = re.compile(r"^ *([-*+•]|\d{1,2}[.)]|>) +", re.MULTILINE)
_EMPHASIS = re.compile(r"(?<![\w*`])(\*{1,3}|__|`)(?=[^\s*`])([^\n]{1,4000}?)(?<=\S)\1(?![\w*`])")
_BOLD = re.compile(r"\*\*([^*\n]+)\*\*")  # Languages without spaces have letters next to it.

_ABOUT_ANSWER = (
    r"descri|caption|paragraph|sentence|summary|answer|breakdown|analysis|what (I|you) (can )?see"
    r"|what('s| is) (in|shown|happening)|beschreib|légende|описани|描述|説明|설명"
)
_INTRODUCTION = re.compile(
    r"(sure|okay|ok|certainly|of course|absolutely|alright|got it|great|no problem)"
    r"( thing| question)?[,.!]\s+"
    r"|what an? \w+ (photo|picture|image|shot)!\s+"
    r"|(hier ist|voici|aquí (tienes|está)|ecco|以下是|这是)"
    rf"(?=[^\n.:：]{{0,60}}({_ABOUT_ANSWER}))[^\n.:：]{{0,120}}[:：]\s*"
    rf"|(here(['’]s| is| are| you go)|below is)\b(?=[^\n.:]{{0,120}}({_ABOUT_ANSWER})|[.!:])"
    r"[^\n.!:]{0,200}[.!:]\s+"
    r"|(let me|let['’]s|I['’](ll|d)|I (will|can|would)|I['’]m happy to)\b[^\n.!:]{0,40}"
    r"\b(descri|look|analy|break|help|write|provide)[^\n.!:]{0,160}[.!:]\s+"
    # A line such as "A meme with the caption:" is about the image, and not about the answer.
    r"|(?!an? (?!(\w+ )?(descr|caption))|[^\n]{0,240}\b(shows|depicts|reads|says|with)\b)"
    rf"(?=[^\n.]{{0,200}}({_ABOUT_ANSWER}))[^\n.]{{1,240}}[:：] *\n\s*"
    r"|((image|detailed|short) )?(caption|description|answer|assistant): +",
    re.IGNORECASE,
)
_QUOTED = re.compile(r"\"[^\"]*\"|“[^”]*”|«[^»]*»|„[^“]*“|「[^」]*」|(?<!\w)['‘].*?['’](?!\w)")
_TALK = re.compile(
    r"(^|(?<=[.!?]\s)|(?<=[.!?][\"”]\s)|(?<=[^:]\n))\(?"
    r"((just |please )?(let me know|feel free)|(would|could|do|can) you\b"
    r"|(if|once|should) you(['’]d| would| need| want| like| have| upload| share| provide| can)\b"
    r"|is there anything|(I )?hope (this|that|it helps)|want me to|shall I\b|happy to help"
    r"|unfortunately, (I\b|no\b|there)|need (more|any)\b[^.\n]{0,30}\?|word count:"
    r"|please (provide|upload|send|share|attach)|how (can|may) I\b|I can also\b"
    r"|I['’](d|ll) (be )?(happy|glad))",
    re.IGNORECASE,
)
_ABOUT_TRANSCRIPTION = re.compile(
    r"transcri|translat|extract|format|summar|the (image|picture|text|table)|anything else"
    r"|(this|that) helps",
    re.IGNORECASE,
)
_ANNOUNCEMENT = re.compile(
    r"\A((sure|certainly|of course)[,.!]\s+(I can help with that[.!]\s+)?)?"
    r"((here(['’]s| is)|below is) ((the|an?|my) (\w+ ){0,2}(transcription|description|text)"
    r"|what the (image|picture|page))\b[^\n.:]{0,80}[.:]\s+)?",
    re.IGNORECASE,
)
_MAX_CLOSING_CHARACTERS = 400
_ENCLOSED = re.compile(r"[\"“]([^\"“”]+\.)[\"”]")


def clean_answer(text: str) -> str:
    """Return an answer without the model's reasoning and special tokens."""
    # Either tag may be missing: some chat templates contain the opening tag of the reasoning, and
    # a truncated answer lacks the closing tag.
    text = _END_OF_REASONING.split(text)[-1]
    text = _START_OF_REASONING.split(text)[0]
    text = _END_OF_TURN.split(text)[0]  # The model may have continued the conversation.
    return _SPECIAL_TOKEN.sub("", text).strip()


def has_reasoning(text: str) -> bool:
    """Return whether a text contains the tag with which a model starts to reason."""
    return _START_OF_REASONING.search(text) is not None


def clean_description(text: str) -> str:
    """Return a generated description as plain text, without an introduction or a closing offer.

    An answer that only consists of talk stays as it is, so that it fails a check.
    """
    text = _remove_markdown(clean_answer(text))
    content = text
    while introduction := _INTRODUCTION.match(content):
        content = content[introduction.end() :]
    if content != text:
        content = content[:1].upper() + content[1:]

    # In any language, a last paragraph that is a question addresses the user.
    start, _, last_paragraph = content.rpartition("\n\n")
    is_quoted = start.endswith((":", "：")) or ": " in last_paragraph
    if last_paragraph.endswith(("?", "？")) and not is_quoted:
        content = start.rstrip() or content
    talk_start = find_talk(content)
    if talk_start and len(content) - talk_start <= _MAX_CLOSING_CHARACTERS:
        content = content[:talk_start].rstrip()
    if enclosed := _ENCLOSED.fullmatch(content):
        content = enclosed[1]
    return content or text


def clean_verbatim(text: str, ocr_text: str | None) -> str:
    """Return an answer that may quote any text. It only loses what speaks of the answer itself."""
    text = clean_answer(text)
    content = _ANNOUNCEMENT.sub("", text, count=1)
    start, _, closing = content.rpartition("\n\n")
    is_offer = find_talk(closing) == 0 and _ABOUT_TRANSCRIPTION.search(closing) is not None
    if is_offer and len(closing) <= _MAX_CLOSING_CHARACTERS and not is_on_page(closing, ocr_text):
        content = start.rstrip()
    return content or text


def find_talk(text: str) -> int | None:
    """Return where the first sentence starts that addresses the user. Quotations do not count."""
    quotations = [range(*quotation.span()) for quotation in _QUOTED.finditer(text)]
    for talk in _TALK.finditer(text):
        if not any(talk.start() in quotation for quotation in quotations):
            return talk.start()
    return None


def _remove_markdown(text: str) -> str:
    """Remove headings and emphasis, and convert the items of lists to sentences.

    A parser would also change escapes, entities and the tags of coordinates in plain answers.
    """
    text = _HEADING.sub("", _RULE.sub("", text))
    lines = []
    for line in text.split("\n"):
        is_item = _BLOCK_MARKER.match(line) is not None and "\n" in text
        if is_item:
            line = _BLOCK_MARKER.sub("", line)
        line = _BOLD.sub(r"\1", _EMPHASIS.sub(r"\2", line)).rstrip()
        lines.append(f"{line}." if is_item and line[-1:].isalnum() else line)
    return re.sub(r"\n{3,}", "\n\n", "\n".join(lines)).strip()
