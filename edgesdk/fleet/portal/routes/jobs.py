"""Routes that upload programs, and start, show, download and delete jobs."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from starlette.responses import Response, StreamingResponse

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.jobs.results import (
    Names,
    image_bytes,
    images_of,
    images_zip,
    recent,
    results_csv,
    results_jsonl,
)
from edgesdk.fleet.portal.jobs.rows import described_without_results
from edgesdk.fleet.portal.jobs.supervisor import NewJob
from edgesdk.fleet.portal.jobs.view import job_document, job_log, names_of
from edgesdk.fleet.portal.ownership import Owned
from edgesdk.fleet.portal.programs import script_name
from edgesdk.fleet.portal.routes.call import Call, Route
from edgesdk.support.web.spreadsheet import CSV_MEDIA_TYPE


def _named_script(call: Call) -> Owned:
    return Owned("script", script_name(call.query.get("name", "")))


def _named_job(call: Call) -> Owned:
    return Owned("job", call.job(or_own=True)["id"])


def _new_job(call: Call) -> Owned:
    if not call.cameras.are_visible(call.read(NewJob).cameras):
        raise PortalError("there are no such cameras", status=404)
    return Owned("job", None)


def _read_job(call: Call) -> NewJob:
    new_job = call.read(NewJob)
    program = call.portal.programs.find(
        new_job.program, call.portal.ownership.programs_for(call.user)
    )
    program.check_params(new_job.params, allows_locations=call.user.has_role("admin"))
    program.check_rate(new_job.params, new_job.fps)
    return new_job


def _add_program(call: Call) -> Any:
    """Uploads the Python script in the request body as the program ``name=``, which may be a
    file name. Returns the ``name`` that the program gets.
    """
    target = _named_script(call)
    with call.portal.ownership.writing(call.user, target):
        call.portal.programs.add_script(str(target.key), call.body)
    return {"name": target.key}


def _delete_program(call: Call) -> Any:
    """Deletes the script ``name=``. Finished jobs keep their results. Answers 409 while a job is
    using it.
    """
    target = _named_script(call)
    with call.portal.accounts.database.write() as rows:  # no job may start after the check
        call.portal.ownership.check(call.user, target)
        call.portal.jobs.check_unused(str(target.key))
        call.portal.programs.delete_script(str(target.key))
        rows.execute("DELETE FROM owner WHERE kind = ? AND name = ?", target)
    return {}


def _estimate(call: Call) -> Any:
    """Estimates the resources and cost of a job without starting it. Takes the same JSON body as
    ``POST /api/jobs``.
    """
    return call.portal.jobs.estimate(_read_job(call))


def _jobs(call: Call) -> Any:
    """Lists the jobs that are visible to the user: the latest 200, the user's own latest 200, and
    all that are running.
    """
    admin = call.user.has_role("admin")
    return {"jobs": call.portal.jobs.describe_all(call.cameras, user=call.user.id, admin=admin)}


def _add_job(call: Call) -> Any:
    """Starts a job and returns its ``id``. The JSON body has ``program``, ``cameras`` (ids),
    ``fps`` and ``seconds``, and optionally the program's ``params``. With ``trial`` set to true,
    the job runs for 20 s on the first camera only.
    """
    return {"id": call.portal.jobs.add(_read_job(call), call.user)}


def _job(call: Call) -> Any:
    """Returns a job's state, progress and recent results. ``log`` has the end of what its script
    printed; for admins, also the end of the log of its process. An owner who has lost one of its
    cameras gets only the state, with ``withheld`` set to true.
    """
    row = call.job(or_own=True)
    admin = call.user.has_role("admin")
    if call.sees_cameras_of(row):
        process = call.portal.jobs.process(row["id"])
        document = job_document(call.cameras, row, process, admin=admin)
        document["log"] = job_log(call.cameras, row, process, admin=admin)
    else:
        document = described_without_results(row)
    document["may_change"] = admin or (call.user.has_role("runner") and row["user"] == call.user.id)
    return document


def _stop_job(call: Call) -> Any:
    """Stops a job. Its results are retained."""
    call.portal.jobs.stop(call.path["id"])
    return {}


def _delete_job(call: Call) -> Any:
    """Deletes a job with its results, stopping it first if it is running. Its cost still counts
    towards the spending limits.
    """
    call.portal.jobs.delete(call.path["id"])
    return {}


def _download(
    render: Callable[..., Iterator[bytes]], media_type: str, name: str
) -> Callable[[Call], Any]:
    """Returns a handler that streams a job's results, converted by *render*, as the file *name*."""

    def answer(call: Call) -> Response:
        """Downloads a job's output: ``results.csv`` is a table, ``results.jsonl`` has one JSON
        record per line, and ``pictures.zip`` contains the images that the records name.
        """
        row = call.job()
        job = row["id"]
        reasons = call.cameras.reasons(
            json.loads(row["cameras"]), admin=call.user.has_role("admin")
        )
        results = call.portal.jobs.process(job).results
        names = names_of(call.cameras, row)
        chunks = render(results, names, reasons, stored_paths=bool(row["stored_paths"]))
        file_name = f"{re.sub(r'[^A-Za-z0-9_-]+', '-', row['program'])}-{job}-{name}"
        disposition = {"content-disposition": f'attachment; filename="{file_name}"'}
        return StreamingResponse(chunks, media_type=media_type, headers=disposition)

    return answer


def _table(file: Path, names: Names, reasons: Callable[[str], str], **_: bool) -> Iterator[bytes]:
    return results_csv(file, names, reasons)


def _archive(file: Path, names: Names, reasons: object, *, stored_paths: bool) -> Iterator[bytes]:
    return images_zip(file, names, stored_paths=stored_paths)


def _newest_image(call: Call) -> Response:
    """Returns the image ``name`` from the job's latest results for a camera, as a JPEG."""
    results = call.portal.jobs.process(call.job()["id"]).results
    camera = f"c{call.path['camera']}"
    records = (record for record in reversed(recent(results)) if record["camera"] == camera)
    image = next(
        filter(None, (images_of(record).get(call.path["name"]) for record in records)), None
    )
    data = image_bytes(results, image) if image else None
    if data is None:
        raise PortalError("there is no such image", status=404)
    return Response(data, media_type="image/jpeg")


ROUTES = (
    Route("POST", "/api/programs", "author", _add_program, changes=_named_script),
    Route("DELETE", "/api/programs", "author", _delete_program, changes=_named_script),
    Route("POST", "/api/estimates", "runner", _estimate, changes=_new_job),
    Route("GET", "/api/jobs", "viewer", _jobs),
    Route("POST", "/api/jobs", "runner", _add_job, changes=_new_job),
    Route("GET", "/api/jobs/{id:int}", "viewer", _job),
    Route("POST", "/api/jobs/{id:int}/stop", "runner", _stop_job, changes=_named_job),
    Route("GET", "/api/jobs/{id:int}/results.csv", "viewer",
          _download(_table, CSV_MEDIA_TYPE, "results.csv")),
    Route("GET", "/api/jobs/{id:int}/results.jsonl", "viewer",
          _download(results_jsonl, "application/x-ndjson", "results.jsonl")),
    Route("GET", "/api/jobs/{id:int}/pictures.zip", "viewer",
          _download(_archive, "application/zip", "pictures.zip")),
    Route("GET", "/api/jobs/{id:int}/newest/{camera:int}/{name:path}.jpg", "viewer",
          _newest_image),
    Route("DELETE", "/api/jobs/{id:int}", "runner", _delete_job, changes=_named_job),
)  # fmt: skip
