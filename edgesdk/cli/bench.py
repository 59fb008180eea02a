"""``edgesdk bench``: benchmarks models on the local backends and devices."""

from __future__ import annotations

from typing import Annotated

import typer

from edgesdk.cli.options import Json, duration_option
from edgesdk.errors import BackendUnavailable, UsageError
from edgesdk.fleet.profiling.bench import BenchDocument, benchmark
from edgesdk.inference import LoadOptions
from edgesdk.support.durations import format_count
from edgesdk.support.records import print_line


def bench(
    models: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODEL...]",
            help="Model names or files (.onnx, .tflite, .xml, .pb). Default: all installed models.",
        ),
    ] = None,
    backend: Annotated[
        list[str] | None,
        typer.Option("--backend", metavar="NAME", help="Use only this backend. Repeatable."),
    ] = None,
    device: Annotated[
        list[str] | None,
        typer.Option("--device", metavar="NAME", help="Use only this device. Repeatable."),
    ] = None,
    batches: Annotated[
        str, typer.Option("--batches", metavar="N,N...", help="Batch sizes to measure.")
    ] = "1,2,4",
    threads: Annotated[
        int,
        typer.Option("--threads", min=0, metavar="N", help="Inference threads; 0 uses all cores."),
    ] = 0,
    precision: Annotated[
        str,
        typer.Option(
            "--precision",
            metavar="exact|fast",
            help="exact keeps float32; fast allows reduced precision.",
        ),
    ] = "exact",
    seconds: Annotated[
        float,
        duration_option(
            "--seconds", minimum=0.01, maximum=600, help="Duration of each measurement, in seconds."
        ),
    ] = 2.0,
    as_json: Json = False,
) -> None:
    """Benchmark models on every backend and device of this machine.

    Times are per batch. A batch size that a device computes incorrectly is omitted. Run this on an
    idle machine.

    \b
    Example:
      edgesdk bench yolox-nano --batches 1,4
    """
    from edgesdk.cli.display import console

    try:
        sizes = tuple(sorted({int(part) for part in batches.split(",")}))
    except ValueError:
        sizes = (0,)
    if sizes[0] < 1 or sizes[-1] > 256:
        raise UsageError(
            f"--batches {batches!r}: expected comma-separated numbers from 1 to 256, such as 1,2,4"
        )
    if precision not in ("exact", "fast"):
        raise UsageError(f"--precision {precision!r}: expected exact or fast")

    options = LoadOptions(threads, sizes, "exact" if precision == "exact" else "fast")
    with console.status("measuring") as status:
        document = benchmark(
            models or (), backend or (), device or (), options, seconds, status.update
        )
    if as_json:
        print_line(document)
    else:
        _show(document)
    if document.failures and not document.models:
        raise typer.Exit(BackendUnavailable.exit_code)


def _show(document: BenchDocument) -> None:
    from rich.console import Console
    from rich.table import Table

    lines = [
        f"edgesdk {document.edgesdk} on {document.processor}, "
        f"{format_count(document.cores, 'core')}, load average {document.load_average} at start"
    ]

    table = Table(box=None, padding=(0, 2, 0, 0))
    for name in ("model", "device", "threads", "batch", "p50 ms", "p99 ms", "items/s", "load ms"):
        table.add_column(name, justify="left" if name in ("model", "device") else "right")
    for row in document.models:
        device = f"{row.backend}:{row.executed_on} {row.precision}"
        times = f"{row.p50_ms:.2f}", f"{row.p99_ms:.2f}", f"{row.items_per_second:.1f}"
        counts = str(row.threads), str(row.batch)
        table.add_row(row.model, device, *counts, *times, f"{row.load_ms:.0f}")
    if not document.models:
        lines.append("No model was measured. Download one with: edgesdk models pull person-ssdlite")

    notes = [
        f"{codec.model}: preprocessing (1080p) {codec.encode_p50_ms:.2f} ms, postprocessing "
        f"{codec.decode_p50_ms:.2f} ms"
        for codec in document.codecs
    ]
    notes += [f"{f.model} on {f.backend}:{f.device}: {f.message}" for f in document.failures]

    console = Console(highlight=False, markup=False)
    console.print(*lines, sep="\n")
    if document.models:
        console.print(table)
    console.print(*notes, sep="\n")
