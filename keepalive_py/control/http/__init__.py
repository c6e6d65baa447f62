"""The HTTP side of the control API.

| file | what it holds |
|---|---|
| `unix_socket`, `tcp_listener` | the two listeners, from configuration to close |
| `server`, `application` | aiohttp: the only files that import it |
| `connection_limits` | limits on the number of connections and on their time |
| `routing`, `caller`, `tokens`, `guesses` | the resource of a request, its caller, the role that it needs |
| `resource`, `fields`, `errors` | the declaration of resources, their parameters and errors |
| `lanes` | limits on the CPU time that each token may use |
| `response_cache` | responses that callers share |
| `json_rows`, `compressed_body` | large responses: encoded in time slices, stored compressed |
"""
