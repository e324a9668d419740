"""A file in the download cache is either complete or absent."""

from homelab.clients.http import DownloadCache


def cache(folder):
    return DownloadCache(folder, lambda *_: None)


def test_text_is_cached_when_possible(tmp_path):
    kept = cache(tmp_path / "cache")
    assert kept.text("x") == ""

    kept.save_text("x", "words")

    assert kept.text("x") == "words"
    (tmp_path / "cache" / "y").write_bytes(b"\xff")
    assert kept.text("y") == ""
    cache(tmp_path / "cache" / "x").save_text("z", "words")
    assert sorted(one.name for one in (tmp_path / "cache").iterdir()) == ["x", "y"]
