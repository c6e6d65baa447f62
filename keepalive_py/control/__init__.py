"""The control API: programs and people inspect and control the daemon over HTTP.

| file | what it holds |
|---|---|
| `backend` | the interface to the daemon, implemented by `daemon.control_backend` |
| `reloads` | a request for a reload, and its result |
| `ending_command` | the command that ends an override, for hints |
| `event_log` | the recent events of all features |
| `resources/` | the resources of the API, one file each; `__init__` lists them |
| `http/` | listeners, routing, roles, requests, limits |
| `metrics`, `openapi` | the formats of Prometheus and OpenAPI |
| `webhooks` | events sent by HTTP POST |
| `page/` | the web page |

A handler gets a `Call` and returns plain values, `RawResponse` bytes or a `Stream`; it never sees HTTP. An
exception in a handler costs one response with status 500 and a log line. aiohttp is imported when the first
client connects, so that a daemon without clients needs no memory for it.

Standards: RFC 9112 (HTTP/1.1), OpenAPI 3.1, server-sent events (HTML).
"""
