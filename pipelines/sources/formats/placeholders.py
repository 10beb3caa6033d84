"""Recognise the placeholders for media and the end tokens that other tools write into texts.

Only known names are matched, because trigger words such as ``<sks>``, coordinates and HTML also
use angle brackets.
"""

import re
from collections import Counter

IMAGE = (
    r"\(<image>\./</image>\)|<image>(?:(?:\./)?</image>)?"  # MiniCPM-V, LLaVA, OpenFlamingo
    r"|<im_start><image><im_end>|<Img><ImageHere></Img>"  # LLaVA 1, MiniGPT-4
    r"|<\|vision_start\|>(?:<\|image_pad\|>)+<\|vision_end\|>"  # Qwen2-VL
    r"|<img>(?:<IMG_CONTEXT>)*</img>"  # Qwen-VL, InternVL
    r"|<\|begin_of_image\|><\|image\|><\|end_of_image\|>"  # GLM-4V
    r"|<\|(?:image|img|image_pad)\|>"
    r"|<(?:ImageHere|image_placeholder|start_of_image|IMAGE|__dj__image)>"
    r"|(?:<IMG_CONTEXT>)+|<\|?(?i:image|img)[_-](?i:token|placeholder)\|?>"  # XTuner and others
)
# MMMU, Phi-3 Vision and OmniGen number their placeholders. The only group is the number.
NUMBERED_IMAGE = r"(?i:(?:<img>)?<\|?(?:image|img)[ _-]?(\d{1,3})\|?>(?:</img>)?)"
VIDEO = (
    r"<\|vision_start\|>(?:<\|video_pad\|>)+<\|vision_end\|>"
    r"|<(?:video|__dj__video|\|video\||\|video_pad\|)>"
)
AUDIO = r"<(?:audio|__dj__audio|\|audio\|)>"
ANY_MEDIUM = re.compile(r"<[\w|]*(?:image|img|video|audio)", re.IGNORECASE)
"""A part of each placeholder above. It quickly rules them out for most texts."""

_CHUNK_END = r"<\|(?:__dj__eoc|endofchunk)\|>"  # Data-Juicer, OpenFlamingo
_END = (
    rf"{_CHUNK_END}|<\|(?:endoftext|end_of_text|im_end|eot_id|end)\|>"
    r"|<(?:eos|end_of_turn|end_of_utterance|｜end▁of▁sentence｜)>"
)
_SPECIAL_TOKEN = rf"{_END}|<\|(?:startoftext|begin_of_text)\|>|<bos>|<pad>|</?s>"
# A caption is about a placeholder if it quotes it, or names it as in "the <video> element".
_MENTION = re.compile(r"(?<=[\"'“])<[^<>]+>[\"'”]|(?<=\w )<[^<>]+> (?:tag|element|token)s?\b")
# After a word and a space, a token is the object of a sentence, as in "It ends with <eos>".
_FINAL_TOKENS = re.compile(rf"(?:{_CHUNK_END}|(?<![\w:=] )(?:{_END}|</s>))(?:\s|{_END})*\Z")
_FINAL_CHARS = 200  # Only the end of a text is searched for its end tokens.
_CODE = re.compile(
    r"```.*?```|`[^`\n]*`|<(image|video|audio)>(?!\./<|</)(?:(?!<\1>).)*?</\1>", re.DOTALL
)

# InternVL and Qwen-VL write a label before each placeholder, such as "Image-1: ".
_MEDIUM = (
    r"(?:(?:Image|Picture|Frame)[ -]?\d{1,3}: ?)?"
    rf"(?:{NUMBERED_IMAGE}|{IMAGE}|<img>[^<>\s]+</img>|(?P<video>{VIDEO})|(?P<audio>{AUDIO}))"
)
_SENTENCE_ENDS = ("\n", ".", "!", "?", "。", "！", "？")
_EXPECTS_NOUN = re.compile(r"(?::|\b(?:of|in|into|on|onto|to|from|with|and|like|as|for|the))\Z")
_ARTICLE = re.compile(r"\b(?:the|this|that|an?)\Z", re.IGNORECASE)
_PREDICATE = re.compile(r"(?:is|has|shows|should|and|but|with|as|['’]s)\b|[中的里和与]")


def find_outside_code(text: str, pattern: str) -> list[re.Match[str]]:
    """Find the matches of a placeholder pattern outside Markdown code and XML media elements."""
    if "<" not in text:
        return []
    # The mask has the same length as the code, so that positions remain valid.
    masked = _CODE.sub(lambda code: "x" * (len(code[0]) - 1) + " ", text)
    return list(re.finditer(pattern, masked, re.MULTILINE))


def _find_in_caption(text: str, pattern: str) -> list[re.Match[str]]:
    """Find the matches of a placeholder pattern, except for those that a caption only mentions."""
    matches = find_outside_code(text, pattern)
    return [match for match in matches if not _MENTION.match(text, match.start())]


def _texts_around(text: str, matches: list[re.Match[str]]) -> list[str]:
    """Return the text before each match, and the text after the last match."""
    starts = [0, *(match.end() for match in matches)]
    ends = [*(match.start() for match in matches), len(text)]
    return [text[start:end] for start, end in zip(starts, ends, strict=True)]


def strip_end_tokens(text: str) -> str:
    """Remove the tokens that end a message or plain text. Mentions of such tokens stay."""
    match = _FINAL_TOKENS.search(text, max(len(text) - _FINAL_CHARS, 0)) if "<" in text else None
    if match is None or (match[0].startswith("</s>") and "<s>" in text):  # This may be HTML.
        return text
    return text[: match.start()].rstrip() or text


def spell_numbered_images(text: str) -> str:
    """Replace each placeholder such as ``<image_2>`` by the words "image 2"."""
    if not ANY_MEDIUM.search(text):
        return text
    matches = find_outside_code(text, NUMBERED_IMAGE)
    first, *others = _texts_around(text, matches)
    pairs = zip(matches, others, strict=True)
    return first + "".join(f"image {match[1]}{after}" for match, after in pairs)


def replace_placeholders(caption: str) -> str:
    """Return a caption or instruction without special tokens and placeholders for media.

    A placeholder that is part of a sentence becomes words, such as "image 2" or "the video".
    """
    tokens = _find_in_caption(caption, _SPECIAL_TOKEN)
    if tokens:
        chunks = [_replace_media(chunk).strip() for chunk in _texts_around(caption, tokens)]
        return " ".join(filter(None, chunks))
    return _replace_media(caption)


def _replace_media(text: str) -> str:
    """Replace the placeholders in sentences by words, and remove all others."""
    matches = _find_in_caption(text, _MEDIUM)
    if not matches:
        return text
    texts = _texts_around(text, matches)
    names = _name_media(matches)

    pieces = [texts[0]]
    before = "\n"
    is_interleaved = any(between.strip() for between in texts[1:-1])
    for index, name in enumerate(names):
        # Adjacent placeholders share the text before them.
        before = texts[index].rstrip(" ") or before
        after = texts[index + 1].lstrip(" ")
        is_numbered = name[-1].isdigit()
        if before.endswith(_SENTENCE_ENDS):
            # "<image_1> hugs <image_2>" has a subject, but "<image> a cat" has only a prefix.
            is_subject = is_interleaved and after[:1].islower()
            is_word = is_numbered and (is_subject or bool(_PREDICATE.match(after)))
        else:
            ends_line = after[:1] in ("", "\r", "\n")
            is_word = is_numbered or not ends_line or bool(_EXPECTS_NOUN.search(before[-10:]))

        if not is_word:
            has_space = before.endswith("\n") or texts[index].endswith(" ")
            pieces.append(after.lstrip() if has_space else texts[index + 1])
            continue
        if not is_numbered and not _ARTICLE.search(before[-10:]):
            name = f"the {name}"
        left_space = " " if pieces[-1][-1:].isalnum() else ""
        right_space = " " if texts[index + 1][:1].isalnum() else ""
        pieces.append(f"{left_space}{name}{right_space}{texts[index + 1]}")
    return "".join(pieces).strip()


def _name_media(matches: list[re.Match[str]]) -> list[str]:
    """Return a name such as "video" or "image 2" for each match of `_MEDIUM`, counting from 1."""
    nouns = [match.lastgroup or "image" for match in matches]
    totals = Counter(noun for noun, match in zip(nouns, matches, strict=True) if not match[1])
    offset = 1 if any(match[1] == "0" for match in matches) else 0
    seen: Counter[str] = Counter()
    names = []
    for noun, match in zip(nouns, matches, strict=True):
        if match[1]:
            names.append(f"{noun} {int(match[1]) + offset}")
        else:
            seen[noun] += 1
            names.append(f"{noun} {seen[noun]}" if totals[noun] > 1 else noun)
    return names
