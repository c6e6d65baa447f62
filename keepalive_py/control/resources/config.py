"""`/v1/config…`: the running configuration, the effect of a reload, saved configurations.

A saved configuration is a generation. A hold keeps a start from running an edit that was damaged, undone or
rolled back (`daemon.reload.holds`).
"""

from __future__ import annotations

from typing import Final

from keepalive_py.control.http.caller import Role, Scope
from keepalive_py.control.http.errors import bad_request, not_found
from keepalive_py.control.http.fields import Field
from keepalive_py.control.http.resource import Call, Resource, Response
from keepalive_py.shapes import Json

MAX_DIGITS: Final = 15  # of a generation's number

NUMBER: Final = Field(
    name="generation", doc="Number in the history.", type="integer", required=True, least=1, example=3
)
CONFIRM: Final = Field(
    name="confirm",
    doc="Accept the reasons of the last refusal; without one, any configuration that a start would run.",
    type="boolean",
    default=False,
)
TRIAL: Final = Field(
    name="trial_seconds",
    doc="Watch the node for so long after the reload, and go back if its clients are worse off.",
    type="number",
    least=0,
    most=3600,
)
ACCEPT: Final = Field(
    name="accept",
    doc="In this trial, accept the effects for which the same edit has failed before.",
    type="boolean",
    default=False,
)
KEEP_ROLLBACK: Final = Field(
    name="keep_rollback",
    doc="Fail while a rollback holds the files. Otherwise a reload of the unchanged files returns to them.",
    type="boolean",
    default=False,
)
KEEP_HOLDS: Final = Field(
    name="keep_holds",
    doc="Fail after a rollback or an undone change, even if its files were edited since. Not with a trial.",
    type="boolean",
    default=False,
)
CANDIDATE: Final = Field(name="candidate", doc="Token of a file that `config validate` offers.", default="")


async def status(call: Call) -> Response:
    return call.host.config_state().status()


async def history(call: Call) -> Response:
    return await call.host.config_state().history()


async def texts(call: Call) -> Response:
    text = call.path["generation"]
    is_number = text.isdecimal() and len(text) <= MAX_DIGITS
    generation = await call.host.config_state().texts(int(text)) if is_number else None
    if generation is None:
        raise not_found("generation", text[:40])
    return generation


async def preview(call: Call) -> Response:
    return await call.host.config_state().preview(call.query["candidate"])


async def apply(call: Call) -> Response:
    body = call.body
    configurations = call.host.config_state()
    if body["trial_seconds"] is not None:
        if body["keep_holds"]:
            raise bad_request("bad-value", "`keep_holds` is only for a reload without `trial_seconds`")
        return await configurations.try_files(
            body["trial_seconds"],
            confirm=body["confirm"],
            accept=body["accept"],
            keep_rollback=body["keep_rollback"],
        )
    return await configurations.apply(
        confirm=body["confirm"], keep_rollback=body["keep_rollback"], keep_holds=body["keep_holds"]
    )


async def rollback(call: Call) -> Response:
    number = call.body["generation"]
    if await call.host.config_state().texts(number) is None:
        raise not_found("generation", str(number))
    return await call.host.config_state().rollback(number)


CONFIG: Final = (
    Resource(
        method="GET",
        path="/v1/config",
        summary="Return the running configuration, and a reload that was refused or waits for confirmation.",
        answer="Digest, generation and files, the last refusal, holds, a pending reload, the last changes.",
        role=Role.READER,
        scope=Scope.NODE,
        handler=status,
    ),
    Resource(
        method="GET",
        path="/v1/config/history",
        shape=list[Json],
        summary="List the saved configurations.",
        answer="Number, time, digest and counts of each generation, the newest first.",
        role=Role.READER,
        scope=Scope.NODE,
        handler=history,
    ),
    Resource(
        method="GET",
        path="/v1/config/history/{generation}",
        summary="Return a saved configuration.",
        answer="The generation and its files.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        handler=texts,
        errors=(404,),
    ),
    Resource(
        method="GET",
        path="/v1/config/preview",
        summary="Return the changes that a reload would make now.",
        answer="Changes, removed services, diagnostics, and whether it would be refused or held back.",
        role=Role.READER,
        scope=Scope.NODE,
        query=(CANDIDATE,),
        handler=preview,
        fresh=True,
    ),
    Resource(
        method="POST",
        path="/v1/config/apply",
        summary="Reload the configuration.",
        answer="As /v1/config, and whether the reload has finished.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        body=(CONFIRM, TRIAL, ACCEPT, KEEP_ROLLBACK, KEEP_HOLDS),
        handler=apply,
        errors=(409,),
    ),
    Resource(
        method="POST",
        path="/v1/config/rollback",
        summary="Run a saved configuration instead of the files.",
        answer="As /v1/config, and whether the reload has finished.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        body=(NUMBER,),
        handler=rollback,
        errors=(404,),
    ),
)
