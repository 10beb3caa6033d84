"""Pages: everything escaped, nothing loaded, texts bounded and cleaned."""

import base64
import hashlib
import os
from html import unescape
from pathlib import Path

import jinja2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.errors import ConfigError
from nextscale.tools.pages.html import (
    POLICY,
    check_page,
    clean,
    jpeg_uri,
    render,
    write_page,
)


def page(folder: Path, template: str, **values: object) -> str:
    (folder / "page.html").write_text(template, encoding="utf-8")
    return render(folder, "page.html", **values)


def test_every_value_is_escaped_in_text_and_attributes(tmp_path: Path) -> None:
    malicious_text = "\"'><script>alert(1)</script>&amp;"
    html = page(tmp_path, '<p title="{{ x }}">{{ x }} {{ x | text }}</p>', x=malicious_text)
    assert "<script" not in html
    # The template inserts the text three times.
    assert html.count("&lt;script&gt;alert(1)&lt;/script&gt;&amp;amp;") == 3
    # These entities are the two quotes and the `>` at the start of the text.
    assert "&#34;&#39;&gt;" in html


def test_a_missing_value_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(jinja2.UndefinedError, match="caption"):
        page(tmp_path, "{{ caption }}")


def test_templates_format_numbers_and_get_a_policy_that_forbids_scripts(tmp_path: Path) -> None:
    html = page(tmp_path, "{{ 1234567 | count }} {{ 0.1234 | percent }} {{ policy | safe }}")
    assert html == f"1,234,567 12.3% {POLICY}"
    assert "script" not in POLICY
    assert "default-src 'none'" in POLICY


@given(st.text(), st.integers(1, 50))
def test_cleaned_text_is_one_bounded_printable_line(text: str, limit: int) -> None:
    cleaned = clean(text, limit)
    assert len(cleaned) <= limit
    # The two zero-width joiners are allowed, although they are not printable.
    assert all(c.isprintable() or c in "\u200c\u200d" for c in cleaned)
    assert clean(cleaned, limit) == cleaned


def test_cleaning_keeps_words_and_emoji() -> None:
    # Any white space, including the line separator U+2028, becomes a single space.
    assert clean("  a\n\tcat\u2028 here ") == "a cat here"
    # The joiner U+200D combines a woman and a rocket into the astronaut emoji.
    assert clean("\U0001f469\u200d\U0001f680 日本") == "\U0001f469\u200d\U0001f680 日本"
    # A change of writing direction and a NUL become the replacement character.
    assert clean("a\u202eb\x00c") == "a\ufffdb\ufffdc"
    # The second argument limits the length, including the ellipsis.
    assert clean("x" * 1_000_000, 10) == "x" * 9 + "…"
    # Without its trailing space, this text has exactly 49 characters.
    assert clean("word " * 10, 49) == "word " * 9 + "word"
    assert clean(7) == "7"


def test_lone_surrogates_are_written_as_question_marks(tmp_path: Path) -> None:
    target = str(tmp_path / "new" / "page.html")
    # U+DC80 is half of a surrogate pair, which UTF-8 cannot encode.
    assert write_page(target, "ä \udc80") == target
    assert Path(target).read_text(encoding="utf-8") == "ä ?"
    # No temporary file remains.
    assert [path.name for path in (tmp_path / "new").iterdir()] == ["page.html"]


def test_invalid_output_paths_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text("")
    (tmp_path / "dangling").symlink_to(tmp_path / "nowhere")
    for path, message in (
        ("", "is empty"),
        (str(tmp_path), "is a folder: add the name"),
        ("new/", "is a folder: add the name"),
        (".", "is a folder: add the name"),
        ("file/page.html", "file` is not a folder"),
        ("file/new/page.html", "file` is not a folder"),
        ("dangling/page.html", "dangling` is not a folder"),
    ):
        with pytest.raises(ConfigError, match=message) as error:
            check_page(path)
        assert "\n" not in str(error.value)

    # Valid paths pass, and the check creates neither files nor folders.
    for path in ("page.html", "new/folder/page.html", "file", "s3://bucket/page.html"):
        check_page(path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["dangling", "file"]


def test_a_folder_without_write_permission_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The superuser can write to any folder, so the test patches `os.access` instead of using chmod.
    monkeypatch.setattr(os, "access", lambda path, mode: str(path) != str(tmp_path))
    for path in ("page.html", "new/page.html"):
        with pytest.raises(ConfigError, match="is read-only: use --output"):
            check_page(str(tmp_path / path))


def test_a_page_can_be_written_to_the_current_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_page("page.html", "<p>")
    assert (tmp_path / "page.html").read_text() == "<p>"


def test_a_jpeg_becomes_a_base64_data_uri() -> None:
    assert jpeg_uri(b"\xff\xd8") == "data:image/jpeg;base64,/9g="


def test_a_page_can_run_its_own_script_only(tmp_path: Path) -> None:
    (tmp_path / "page.html").write_text("{{ policy }}|<script>{{ script }}</script>{{ value }}")
    (tmp_path / "page.js").write_text("a < b && c")
    page = render(tmp_path, "page.html", script="page.js", value="<script>")
    policy, _, rest = page.partition("|")
    # The page's script is inserted unchanged, but the value is escaped.
    assert rest == "<script>a < b && c</script>&lt;script&gt;"
    # The content security policy allows this script by its hash.
    digest = base64.b64encode(hashlib.sha256(b"a < b && c").digest()).decode()
    assert f"sha256-{digest}" in unescape(policy)
