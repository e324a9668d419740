"""The address and the secrets of the off-site copy, as people type them."""

import pytest

from homelab.config import env_file, offsite, writer
from homelab.config.parsers import BadValue


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("s3:https://s3.example.org/bucket/home", "s3:https://s3.example.org/bucket/home"),
        ("S3:s3.amazonaws.com/Bucket/", "s3:s3.amazonaws.com/Bucket"),
        ("rest:http://[fd00::1]:8000/home/", "rest:http://[fd00::1]:8000/home"),
    ],
)
def test_address_has_one_spelling(text, address):
    assert offsite.parse_address(text) == address


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("rest:https://me:secret@example.org/", "login"),
        ("/mnt/usb", "folder"),
        ("local:/mnt/usb", "folder"),
        ("sftp:example.org:/backups", "not the address"),
        ("https://s3.example.org/bucket", "not the address"),
        ("rest:example.org/home", "not the address"),
        ("s3:https://example.org/a b", "not the address"),
        ("s3:https://example.org/a;reboot", "not the address"),
        ("s3:", "not the address"),
    ],
)
def test_other_addresses_are_refused_with_their_cause(text, why):
    with pytest.raises(BadValue) as refused:
        offsite.parse_address(text)

    assert why in refused.value.why


def test_login_loses_its_spaces_and_keeps_the_colons_of_its_secret():
    assert offsite.parse_login("id : se:cret").reveal() == "id:se:cret"


@pytest.mark.parametrize(
    ("parse", "text"),
    [
        *((offsite.parse_login, text) for text in ("secret", ":secret", "id:", "id:a\nb", "id:${HOME}")),
        *((offsite.parse_passphrase, text) for text in ("a\nb", "a${HOME}")),
    ],
)
def test_secret_that_would_not_come_back_from_the_file_is_refused(parse, text):
    with pytest.raises(BadValue):
        parse(text)


@pytest.mark.parametrize("text", ["plain-7", "two words", "it's #1", 'a"b\\c', "$HOME", "pässwort"])
def test_quoted_passphrase_comes_back_from_the_file(text):
    written = writer.with_key("OFFSITE_PASSPHRASE='old #1'\n", "OFFSITE_PASSPHRASE", writer.quote_value(text))

    assert env_file.parse_values(written) == {"OFFSITE_PASSPHRASE": text}
