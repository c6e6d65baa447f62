"""The table of all limits of input in docs/reference-api.md, with the values of the constants."""

from keepalive_py.checkers import agent, expect, redis
from keepalive_py.checkers.web import body, http, regex
from keepalive_py.config import table_size
from keepalive_py.config.blocks import dns_pool, virtual_server_group
from keepalive_py.config.language import foreign_text, source
from keepalive_py.config.preprocess import (
    config_files,
    definitions,
    expander,
    includes,
    physical_lines,
    reading_stack,
    sequences,
)
from keepalive_py.control.http import application, connection_limits, server, tokens
from keepalive_py.control.resources import events
from keepalive_py.sessions.replication import server as replication
from keepalive_py.sources import quoting, secret_files, template, values
from keepalive_py.wire import http as wire_http
from keepalive_py.wire import smtp

REFUSED = "the configuration is refused"
FAILS = "the check fails"


def size(count):
    return f"{count >> 20} MB" if count >= 1 << 20 else f"{count >> 10} kB"


# fmt: off
ROWS = [
    ("a file, or the text of a template", size(source.MAX_FILE_BYTES), "not read"),
    ("the main file with all that it includes, also access lists; likewise the side file",
     f"{size(config_files.MAX_TOTAL_BYTES)}; {config_files.MAX_TOTAL_LINES:,} lines",
     "the `include` is not read to its end; a service whose list is incomplete is closed"),
    ("a line",
     f"{physical_lines.MAX_LINE_LENGTH:,} bytes as written; {definitions.MAX_REFERENCES} references to "
     f"`$NAME`; {definitions.MAX_LINE_LENGTH:,} characters after their expansion", "ignored"),
    ("broken lines: too long, with an open quote, or with a NUL byte, which counts "
     f"{physical_lines.SEVERE_WEIGHT} times",
     f"{physical_lines.MAX_BROKEN_LINES:,} in a file; {physical_lines.MAX_BROKEN_LINES_TOTAL:,} in all",
     "the rest of the file, or of all files, is not read"),
    ("unknown keywords and invalid values in a row, from a sequence or definition, or in a file without "
     "any keyword, such as a log", f"{foreign_text.MAX_UNUSABLE_LINES:,} lines",
     "the rest of that expansion or file is not read"),
    ("files of a configuration",
     f"{config_files.MAX_FILES:,}; {includes.MAX_ALTERNATIVES:,} names for the braces of an `include`",
     "not read"),
    ("includes and definitions in each other", f"{reading_stack.MAX_NESTING} levels", "not read"),
    ("`~SEQ`, `~LST` and definitions",
     f"{sequences.MAX_VALUES:,} values of a sequence; {expander.MAX_EXPANDED_LINES:,} lines in all, counted "
     "before long ones are expanded", "ignored"),
    ("addresses in a line of a group", f"{virtual_server_group.MAX_SERVICES:,}",
     "the range is truncated; a line of local addresses is ignored"),
    ("services, destinations and local addresses of the table", f"{table_size.MAX_ENTRIES:,}", REFUSED),
    ("the loops and macros of a template",
     f"must end within {template.RENDER_TIMEOUT:g} s of wall-clock time after rendering begins", REFUSED),
    ("the whole process that reads the values and renders a template",
     "21 s of CPU time and 400 MB, plus 20 s and 200 MB for each MB of values; in wall-clock time, 20 times "
     "its CPU limit", REFUSED),
    ("nested loops over constant ranges; YAML values with their aliases",
     f"{template.MAX_ITERATIONS:,} turns; {values.MAX_VALUES:,} values", REFUSED),
    ("a string in the values file of a [template with a schema](templates.md#check-the-values)",
     f"{quoting.MAX_BYTES} bytes", REFUSED),
    ("a file with a password or key", size(secret_files.MAX_BYTES), "the file is refused"),
    ("the shared file of a cluster", "1 MB after compression", "status 413"),
    ("servers of a pool from DNS", f"`max_servers`, at most {dns_pool.MAX_SERVERS:,}",
     "the problem `dns_left_out`"),
    ("a `regex` with its repetitions written out", f"{regex.MAX_SIZE:,} characters", FAILS),
    ("the headers of a response to a check, with those of responses 1xx",
     size(wire_http.HEADER_LIMIT), FAILS),
    ("a body that no `digest` or `regex` needs", size(http.MAX_UNUSED_BYTES),
     "counts as complete, so its status decides"),
    ("a body that a `digest` or `regex` needs",
     "`delay_loop` or three times `connect_timeout`, whichever is longer", "the check fails by timeout"),
    ("the match of a `regex` in a body of any length",
     f"{size(body.MAX_MATCH_LENGTH)}; {size(body.CONTEXT)} for a lookbehind", FAILS),
    ("a reply to `SMTP_CHECK`", size(smtp.MAX_REPLY_LENGTH), f"{FAILS}; any reply to QUIT passes"),
    ("a reply to `EXPECT_CHECK`",
     f"{size(expect.MAX_REPLY_BYTES)} after each `send`, plus the rest of the last read", FAILS),
    ("a reply to `REDIS_CHECK`", f"a line of {redis.MAX_REPLY_BYTES} bytes", FAILS),
    ("the reply of an agent", f"a line of {agent.MAX_LINE_LENGTH - 1:,} bytes",
     f"the server keeps its state; with `agent_required` {FAILS}"),
    ("tokens of the API", f"{tokens.MAX_TOKENS:,}, and {size(tokens.MAX_FILE_BYTES)}", "the file is refused"),
    ("connections to one listener of the API",
     f"{connection_limits.MAX_CONNECTIONS} (`connections` in the block `control`); on TCP, one client "
     "address may use a quarter of them", "the oldest idle one is closed"),
    ("a request",
     f"head {size(server.MAX_HEAD_BYTES)}, URL of a DELETE {size(server.MAX_REQUEST_LINE)}, "
     f"body {size(application.MAX_BODY_BYTES)}; "
     f"{connection_limits.HEAD_TIMEOUT:g} s for each", "status 400, 413 or 431"),
    ("the time in which a client reads a response", f"{connection_limits.REQUEST_TIMEOUT:g} s",
     "the connection is closed"),
    ("streams of events", f"{events.MAX_READERS}", "status 503"),
    ("unfinished TLS handshakes at the port of replication",
     f"{replication.MAX_HANDSHAKES} for each member, and for all other hosts together",
     "the oldest one is closed"),
]
# fmt: on


def limits():
    yield "| input | limit | beyond the limit |\n|---|---|---|"
    yield from (f"| {' | '.join(row)} |" for row in ROWS)
