"""A secret in the text of a library, with the escapes of real encoders."""

import html
import json
import random
import string
from urllib.parse import quote, quote_plus

from yarl import URL

from keepalive_py.config.secret import HIDDEN, hide, hide_in_reply

IN_URLS = [
    str,
    quote,
    quote_plus,
    lambda text: quote(quote(text)),
    lambda text: URL.build(query={"k": text}).raw_query_string[2:],
]
IN_TEXTS = [
    str,
    html.escape,
    lambda text: repr(text)[1:-1],
    lambda text: ascii(text)[1:-1],
    lambda text: repr(text.encode())[2:-1],
    lambda text: json.dumps(text)[1:-1].replace("/", "\\/"),
    lambda text: repr(json.dumps(text)[1:-1])[1:-1],
    lambda text: text.encode("ascii", "xmlcharrefreplace").decode(),
]


def test_every_mix_of_escapes_is_hidden():
    chance = random.Random(1)
    for _ in range(100):
        secret = (
            "".join(chance.choices(string.punctuation + "aZ25 \t\né€😀\\%", k=chance.randint(4, 40))) + "z"
        )
        texts = [outer(inner(secret)) for inner in IN_URLS for outer in IN_TEXTS]
        texts.append("".join(chance.choice(IN_URLS + IN_TEXTS)(each) for each in secret))
        for text in texts:
            assert hide(f"before{text}after", [secret]) == f"before{HIDDEN}after", secret


def test_a_library_may_also_remove_escapes():
    assert hide(str(URL("http://h/?k=ab%2fcd%41%3d")), ["ab%2fcd%41%3d"]) == f"http://h/?k={HIDDEN}"


def test_other_text_stays():
    assert hide("100% of secre", ["secret", ""]) == "100% of secre"


def test_a_short_secret_is_hidden_only_as_a_whole_word():
    own = "status 503 from 10.0.0.1, timeout"
    assert hide_in_reply(own, ["0", "t", "stat"]) == own
    for reply in ("'{}'", "AUTH {}.", "AUTH\\r\\n{}\\r\\n", "a%20{}", "\\x00{}", "pw={}"):
        assert hide_in_reply(reply.format("k9z"), ["k9z"]) == reply.format(HIDDEN)


def test_a_secret_is_hidden_in_another_case():
    assert hide_in_reply("-ERR ZQ7XKP9W, k9z", ["Zq7xKp9w", "K9Z"]) == f"-ERR {HIDDEN}, {HIDDEN}"
    assert hide_in_reply("-ERR ZQ7XKP9WA", ["Zq7xKp9wAndMore"]) == f"-ERR {HIDDEN}"
