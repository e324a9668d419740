"""The YAML reader accepts what real files contain, and stops at its limits."""

import pytest

from homelab.runtime import safe_yaml
from homelab.runtime.safe_yaml import MAX_CHARS, MAX_DEPTH, MAX_VALUES, BeyondLimits


def chain(first, link, count):
    """Return anchors that each refer to the one before, at every * in `link`."""
    links = (f"a{number + 1}: &a{number + 1} {link.replace('*', f'*a{number}')}" for number in range(count))
    return "\n".join((f"a0: &a0 {first}", *links))


@pytest.mark.parametrize(
    ("text", "document"),
    [
        pytest.param("# nothing\n", None, id="empty"),
        pytest.param("\ufeffa: 1\r\nb: [yes]\r\n", {"a": 1, "b": [True]}, id="saved on Windows"),
        pytest.param("a: &a {b: 1}\nc: {<<: *a, d: 2}", {"a": {"b": 1}, "c": {"b": 1, "d": 2}}, id="merged anchor"),
        pytest.param("[2032-02-30, 2027-01-04T10:00:00Z]", ["2032-02-30", "2027-01-04T10:00:00Z"], id="dates"),
        pytest.param("[12:34, 1234]", ["12:34", 1234], id="time of day"),
        pytest.param("[12:34:56.7, 56.7]", ["12:34:56.7", 56.7], id="time with a fraction"),
        pytest.param(f"{'1:' * 400}1.5", f"{'1:' * 400}1.5", id="too large for a float"),
        pytest.param("[echo, done:]", ["echo", {"done": None}], id="only cloud-init's parser accepts it"),
        pytest.param("a:\t1", {"a": 1}, id="only kubectl's parser accepts it"),
        pytest.param(f"a: {'0f' * 1000}", {"a": "0f" * 1000}, id="long text that begins like a number"),
    ],
)
def test_valid_document_is_read(text, document):
    assert safe_yaml.read(text) == document


@pytest.mark.parametrize("text", ["a: [", "a: 'b", "a: *b", "a\n---\nb", "\0", "\ud800", "!!bool maybe", "!!int ''"])
def test_invalid_document_raises_value_error(text):
    with pytest.raises(ValueError, match=r"not YAML|surrogate"):
        safe_yaml.read(text)


@pytest.mark.parametrize(
    ("build", "limit", "unit"),
    [
        (lambda count: "a" * count, MAX_CHARS, "characters"),
        (lambda count: "- a\n" * (count - 1), MAX_VALUES, "values"),
        (lambda count: "[" * count + "]" * count, MAX_DEPTH, "levels"),
    ],
    ids=["characters", "values", "depth"],
)
def test_document_is_read_up_to_each_limit_and_no_further(build, limit, unit):
    assert safe_yaml.read(build(limit))

    with pytest.raises(BeyondLimits, match=f"more than {limit:,} {unit}"):
        safe_yaml.read(build(limit + 1))


@pytest.mark.parametrize(
    ("text", "unit"),
    [
        pytest.param("[" * 200_000, "levels", id="enough to fill the stack"),
        pytest.param(chain("[a]", "[*, *, *, *, *, *, *, *, *]", 12), "values", id="aliases of aliases"),
        pytest.param(chain("{a: b}", "{<<: [*, *, *, *, *, *]}", 12), "values", id="merges of merges"),
        pytest.param(chain("a" * 100_000, "[*, *, *, *, *]", 3), "characters", id="aliases of a long text"),
        pytest.param(chain("a", "[[[[[[[[[[*]]]]]]]]]]", 20), "levels", id="nested through aliases"),
        pytest.param("&a [*a]", "levels", id="an anchor that contains itself"),
        pytest.param("1:" * 2000 + "1", "digits", id="base 60"),
        pytest.param("0x" + "f" * 5000, "digits", id="base 16"),
    ],
)
def test_text_that_would_exhaust_its_reader_is_beyond_the_limits(text, unit):
    with pytest.raises(BeyondLimits, match=unit):
        safe_yaml.read(text)
