"""The client of the daemon's API, which `keepalive-ctl` and the library share.

| file | contents |
|---|---|
| `api` | the default socket, the form of requests and replies, and the errors |
| `blocking` | requests with `http.client`, for commands: aiohttp takes longer to import than they run |
| `connection` | requests with aiohttp, also by HTTPS, for the library |
| `drain_progress` | what remains of a drain |
| `override_lines`, `refusal_lines`, `formats` | replies as text |
"""
