import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.support.redaction import credentials, redact, redact_url, split_url


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("rtsp://user:secret@host:554/s?x=1", "rtsp://***@host:554/s?x=1"),
        ("rtsp://user:p@ss@host/s", "rtsp://***@host/s"),
        ("rtsp://admin:pa/ss#1?@host/s", "rtsp://***@host/s"),
        ("open rtsp://me@mail.org:a?b@host/s", "open rtsp://***@host/s"),
        ("open rtsp://me@mail.org:a b@host/s", "open rtsp://***@host/s"),
        ("http://token@host/", "http://***@host/"),
        ("no such file: rtsp//me:secret@host/s", "no such file: rtsp//***@host/s"),
        ("mqtt:/me:secret@host", "mqtt:/***@host"),
        ("http://cam/cgi?usr=admin&pwd=1234&cmd=snap", "http://cam/cgi?usr=***&pwd=***&cmd=snap"),
        ("https://h/x?api_key=abc&n=1", "https://h/x?api_key=***&n=1"),
        ("http://h/x?authbasic=YWRt&psw=1", "http://h/x?authbasic=***&psw=***"),
        ("rtspsrc user-id=bob user-pw=secret ! x", "rtspsrc user-id=*** user-pw=*** ! x"),
        (
            "cannot open 'rtsp://a:b@h/s', 'rtsp://c:d@i'",
            "cannot open 'rtsp://***@h/s', 'rtsp://***@i'",
        ),
        ("Authorization: Basic dXNlcjpwYXNz", "Authorization: ***"),
        ("{'authorization': 'Bearer abcdefghij'}", "{'authorization': '***'}"),
        ('password = "x y"', "password = ***"),
    ],
)
def test_credentials_are_hidden_and_the_rest_is_kept(text, shown):
    assert redact(text) == shown
    assert redact(shown) == shown


@pytest.mark.parametrize(
    "text",
    [
        "mqtt://host:1883/a",
        "people.py:people@door",
        "http://host/@me",
        "401 basic realm",
        "user is away",
    ],
)
def test_text_without_credentials_is_unchanged(text):
    assert redact(text) == text


def test_a_decoded_password_in_a_librarys_message_is_hidden():
    uri = "rtsp://us%40er:se%20c%2Fret@host/s"
    assert redact("login us@er with 'se c/ret' failed", credentials(uri)) == (
        "login *** with '***' failed"
    )


@pytest.mark.parametrize(
    ("location", "message", "shown"),
    [
        ("rtsp://u:pass@h", "Basic: dTpwYXNz", "Basic: ***"),
        ("rtsp://h/?token=a%2Fb1#x", "refused a/b1", "refused ***"),
        ('rtspsrc user-pw = "a b" ! x', "no: a b", "no: ***"),
        ("souphttpsrc proxy-pw=s3cret ! x", "s3cret?", "***?"),
        ("location=rtsp://a:bcde@h ! b location=rtsp://f:ghij@k", "bcde ghij", "*** ***"),
        ("rtsp://me:pw12@h", "me: some message", "***: some message"),
        ("rtsp://*:pw12@h", "* of ***", "* of ***"),
        ("rtsp://u\udcff:p\udcff12@h", "p\udcff12", "***"),
        ("rtsp://h:9/0/admin:pw12/main", "no /0/admin:pw12/main", "no /0/***/main"),
        ("rtsps://h:7441/AbCdEf0123456789?a", "/AbCdEf0123456789?a", "/***?a"),
        ("rtsp://h:9/h264Preview_01_main", "no /h264Preview_01_main", "no /h264Preview_01_main"),
        ("video.mp4?pace=fast", "video.mp4 at pace fast", "video.mp4 at pace fast"),
    ],
)
def test_credentials_are_hidden_in_each_spelling_that_a_library_uses(location, message, shown):
    assert redact(message, credentials(location)) == shown


PASSWORDS = st.text(
    st.characters(min_codepoint=33, max_codepoint=126, exclude_characters="\"'<>"), min_size=4
)


@given(PASSWORDS)
def test_no_password_of_any_letters_is_shown(password):
    assert redact(f"cannot open rtsp://bob:{password}@host/stream: no") == (
        "cannot open rtsp://***@host/stream: no"
    )


RAW_PASSWORDS = ["Cam#2021", "2021#Cam", "40404/x", "40404?x", "p@s/s", "a#b@c", "1/2:3", "[1]"]


@pytest.mark.parametrize("password", RAW_PASSWORDS)
@pytest.mark.parametrize("scheme", ["rtsp", "https", "mqtt"])
def test_a_url_whose_password_has_no_clear_end_is_refused_and_shown_nowhere(scheme, password):
    url = f"{scheme}://admin:{password}@camera.lan:9/live"
    with pytest.raises(ValueError, match="percent-encoded") as caught:
        split_url(url)
    for said in (str(caught.value), redact_url(url), redact(f"cannot open {url}: no")):
        assert not {part for part in ("admin", password, password[:4]) if part in said}


@pytest.mark.parametrize(
    ("url", "host", "port", "user"),
    [
        ("rtsp://admin:p@ss@camera/live", "camera", None, "admin"),
        ("rtsp://admin:50%25@10.0.0.2:554/live", "10.0.0.2", 554, "admin"),
        ("http://10.0.0.2:8080/mail?to=a@b", "10.0.0.2", 8080, None),
        ("http://[fe80::1]:80/@me", "fe80::1", 80, None),
        ("http://host/@me", "host", None, None),
    ],
)
def test_a_url_that_can_be_read_in_one_way_only_is_taken_apart(url, host, port, user):
    parts = split_url(url)
    assert (parts.hostname, parts.port, parts.username) == (host, port, user)


@pytest.mark.parametrize("password", ["my pass", "2021 Cam", "a\"b'c", "a<b>c", "a b@c d"])
def test_blanks_and_quotation_marks_in_a_password_show_nothing_of_it(password):
    url = f"rtsp://admin:{password}@host/live"
    assert redact_url(url) == "rtsp://***@host/live"
    assert redact_url(url.removeprefix("rtsp://")) == "***@host/live"
    assert redact(f"admin and {password} are wrong", credentials(url)) == "*** and *** are wrong"


@pytest.mark.parametrize(
    "path", ["api/webhook/hush", "api/webhooks/1/hush", "bot12:hush/send", "shot?u=a&p=hush"]
)
def test_a_secret_that_is_a_plain_word_is_known_by_its_place(path: str) -> None:
    assert "hush" not in redact_url(f"http://host/{path}")
    assert redact_url("http://webhook/shot?p=1") == "http://webhook/shot?p=1"


@pytest.mark.parametrize("part", ["192.168.1.20:554,", "a.", "pass"])
def test_a_very_long_word_is_redacted(part):
    # With quadratic patterns, this would exceed the time limit of a test.
    text = f"rtsp://{part * (1_000_000 // len(part))} rtsp://admin:hunter2@camera/"
    assert redact(text).endswith(" rtsp://***@camera/")
