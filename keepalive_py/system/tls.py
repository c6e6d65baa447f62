"""TLS contexts that verify the same way on every version of Python."""

from __future__ import annotations

import os
import ssl

from keepalive_py.text import encode_text

__all__ = ["create_context"]


def create_context(
    certificate: str | None = None,
    key: str | None = None,
    password: str = "",
    *,
    authority: str | None = None,
    ciphers: str = "",
    is_server: bool = False,
    trusts_intermediates: bool = False,
) -> ssl.SSLContext:
    """Return a TLS context.

    `authority` selects the trusted roots: the path of a file, "" for those of the host, or None for no roots.
    With `trusts_intermediates`, a chain may end at any trusted certificate, and not only at a root.

    `ssl.create_default_context` is not used: since Python 3.13 it refuses the CA of a plain `openssl req`.
    Blocks. Raises OSError, such as ssl.SSLError, whose `filename` names the files."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if trusts_intermediates:
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if ciphers:  # first, because their security level also applies to our own key
        context.set_ciphers(ciphers)
    files = authority  # the files that are being loaded, for the error
    try:
        if authority:
            context.load_verify_locations(authority)
        elif authority is not None:
            context.set_default_verify_paths()
        if certificate:
            files = f"{certificate}, {key}" if key else certificate
            os.stat(certificate)  # the error of OpenSSL would not say which of them is missing
            os.stat(key or certificate)
            # Without a password, even an empty one, OpenSSL would ask on the terminal.
            context.load_cert_chain(certificate, key or None, encode_text(password))
    except OSError as error:
        error.filename = error.filename or files
        raise
    return context
