"""Applications of ASGI as real servers."""

import asyncio
import contextlib
import time

import pytest
from fastapi import FastAPI, Request
from fastapi.responses import StreamingResponse
from lab.first_day import service

from keepalive_py.testing import DescribedServer, Passed, run_function

SERVER = "10.0.0.1:80"


def config(path, lines=""):
    check = f"HTTP_GET {{\nconnect_timeout 2\nretry 0\n{lines}\nurl {{\npath {path}\nregex ready\n}}\n}}"
    return service(("10.0.0.1 80", check), more="delay_loop 5")


def create_app(steps):
    @contextlib.asynccontextmanager
    async def lifespan(app):
        steps.append("start")
        yield {"word": "ready"}
        steps.append("end")

    app = FastAPI(lifespan=lifespan)

    @app.get("/health")
    async def health(request: Request, deep: bool):
        return request.state.word if deep and request.url.hostname == "shop.test" else "no"

    @app.get("/thread")
    def thread():
        time.sleep(0.03)
        return "ready"

    @app.get("/stream")
    async def stream():
        return StreamingResponse(iter(["rea", "dy"]))

    @app.post("/echo")
    async def echo(request: Request):
        return (await request.body()).decode()

    @app.get("/slow")
    async def slow():
        await asyncio.sleep(3)
        return "ready"

    @app.get("/broken")
    async def broken():
        raise KeyError("database")

    return app


@pytest.mark.parametrize(
    ("path", "lines"),
    [
        ("/health?deep=1", "virtualhost shop.test"),
        ("/thread", ""),
        ("/stream", ""),
        ("/echo\nhttp_method POST\nhttp_body ready", ""),
    ],
)
async def test_a_check_passes(live_daemon, virtual_clock, path, lines):
    lb = await live_daemon(config(path, lines), backends=create_app([]))
    await lb.expect_no_event("server_down", lasting=20)
    await lb.expect_event("check_passed")


@pytest.mark.parametrize(
    ("path", "reason"), [("/absent", "status"), ("/broken", "status"), ("/slow", "timeout")]
)
async def test_a_check_fails(live_daemon, virtual_clock, path, reason):
    lb = await live_daemon(config(path), servers=[DescribedServer(SERVER, app=create_app([]))])
    await lb.advance(20)
    await lb.expect_event("server_down", reason=reason)


async def test_the_start_and_the_end_run_once():
    async def connects(target):
        return True

    steps = []
    assert isinstance(await run_function(connects, create_app(steps)), Passed)
    assert steps == ["start", "end"]


async def test_a_bare_function_without_a_lifespan(live_daemon, virtual_clock):
    async def app(scope, receive, send):
        assert scope["type"] == "http"
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": b"ready"})

    lb = await live_daemon(config("/"), backends={SERVER: app})
    await lb.expect_no_event("server_down", lasting=20)


async def test_a_failed_start_and_an_application_of_wsgi_are_errors(live_daemon):
    @contextlib.asynccontextmanager
    async def lifespan(app):
        raise KeyError("database")
        yield

    with pytest.raises(RuntimeError, match="database"):
        await run_function(lambda target: True, FastAPI(lifespan=lifespan))
    with pytest.raises(TypeError, match="ASGI"):
        await live_daemon(config("/"), backends=lambda environ, start_response: [])
