"""Edit the text of a recipe, and keep its comments and its layout.

A place is a dotted path, as in overrides: ``decide.rules.small.keep``. A list's item is named by
its ``name`` or by its own text. PyYAML only finds the lines, because its output has no comments.
"""

import yaml


def has_entry(text: str, place: str) -> bool:
    """Return whether a key or an item exists."""
    return _find_nodes(text, place) is not None


def read_entry(text: str, place: str) -> str:
    """Return the lines of a key or an item."""
    return "".join(text.splitlines(keepends=True)[_find_lines(text, place)])


def remove_entries(text: str, *places: str) -> str:
    """Remove the lines of keys or items, where they exist. Each must start its own line."""
    for place in places:
        if has_entry(text, place):
            lines = text.splitlines(keepends=True)
            del lines[_find_lines(text, place)]
            text = "".join(lines)
    return text


def copy_entries(text: str, other_text: str, *places: str) -> str:
    """Copy the lines of keys from another recipe. A new key becomes the first of its section."""
    for place in places:
        if has_entry(text, place):
            replaced = _find_lines(text, place)
        else:
            section_line = _find_lines(text, place.rpartition(".")[0]).start
            replaced = slice(section_line + 1, section_line + 1)
        lines = text.splitlines(keepends=True)
        lines[replaced] = other_text.splitlines(keepends=True)[_find_lines(other_text, place)]
        text = "".join(lines)
    return text


def set_value(text: str, place: str, value: str) -> str:
    """Replace a value that has one line by the YAML ``value``. A comment keeps its column."""
    nodes = _find_nodes(text, place)
    assert nodes is not None, place
    start, end = nodes[1].start_mark.index, nodes[1].end_mark.index
    rest = text[end:].lstrip(" ")
    if rest.startswith("#"):
        value = f"{value}  ".ljust(len(text) - len(rest) - start)
        return text[:start] + value + rest
    return text[:start] + value + text[end:]


def to_yaml(value: object) -> str:
    """Return a value as YAML on one line."""
    in_list = yaml.safe_dump(
        [value], default_flow_style=True, allow_unicode=True, sort_keys=False, width=1e9
    )
    return in_list.strip()[1:-1]


def _find_lines(text: str, place: str) -> slice:
    """Return the line at which a key or an item starts, with the more indented lines after it."""
    nodes = _find_nodes(text, place)
    assert nodes is not None, place
    indents = [len(line) - len(line.lstrip(" ")) for line in text.splitlines()]
    start = nodes[0].start_mark.line
    stop = start + 1
    while stop < len(indents) and indents[stop] > indents[start]:
        stop += 1
    return slice(start, stop)


def _find_nodes(text: str, place: str) -> tuple[yaml.Node, yaml.Node] | None:
    """Return the nodes of a key and of its value, or an item twice, or None if it is missing."""
    value = yaml.compose(text, yaml.SafeLoader)
    assert value is not None  # A recipe is never empty.
    first = value
    for name in place.split("."):
        if isinstance(value, yaml.MappingNode):
            entries = {key.value: (key, item) for key, item in value.value}
        else:
            entries = {_name_of(item): (item, item) for item in value.value}
        if name not in entries:
            return None
        first, value = entries[name]
    return first, value


def _name_of(item: yaml.Node) -> str:
    if isinstance(item, yaml.ScalarNode):
        return str(item.value)
    return next((value.value for key, value in item.value if key.value == "name"), "")
