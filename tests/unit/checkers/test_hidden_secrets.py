"""A secret in the text of a library, with the escapes of real encoders."""

import html
import json
import random
import string
from urllib.parse import quote, quote_plus

from yarl import URL

from keepalive_py.config.secret import HIDDEN, hide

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
    assert hide("100% of secreT, secre", ["secret", ""]) == "100% of secreT, secre"
