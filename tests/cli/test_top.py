"""What the owner of a video recorder reads of the boxes, in a terminal of common width."""

from __future__ import annotations

from contextlib import closing

from msgspec import structs
from rich.console import Console

from edgesdk.cli.top import pool_table
from edgesdk.node.web import WebServer
from edgesdk.support.snapshot import BoxView, ClientView, PoolView
from tests.node.web.conftest import SLOW, SceneNode

POOL = PoolView(
    boxes=(
        BoxView(name="recorder", devices=("Intel N100",), load=0.98, possible={"yolo": 40.0}),
        BoxView(name="attic", devices=("Coral",), away="it has left"),
    ),
    clients=(ClientView(name="frigate/1", model="yolo", answered=900, nothing={"busy": 100}),),
    model="yolo",
    per_second=39.0,
    possible=40.0,
    in_time=0.9,
    lost_per_second=12.0,
    nothing={"busy": 100},
    one_more={"Intel N100": 40.0},
)


def shown(pool: PoolView) -> str:
    console = Console(width=80, no_color=True)
    with console.capture() as capture:
        console.print(pool_table(pool))
    return capture.get()


def test_it_shows_losses_their_causes_and_the_gain_of_another_node() -> None:
    text = shown(POOL)
    assert "1 node · 39 detections per second, capacity 40 · 90.0% in time" in text
    assert "100 busy (no node had capacity)" in text
    assert "12 requests per second are dropped" in text
    assert "+40  Intel N100" in text
    assert "it has left" in text


def test_a_long_reason_leaves_the_names_whole() -> None:
    away = BoxView(name="gaming-pc", away="10.0.0.2:7440: no answer: check the address, and " * 2)
    text = shown(structs.replace(POOL, boxes=(*POOL.boxes, away)))
    assert all(f"\n{name} " in text for name in ("recorder", "attic", "gaming-pc"))


def test_an_outage_comes_first_and_then_the_missing_notification() -> None:
    blind, unheard, *_ = shown(PoolView(blind="no box has yolo", unheard="no broker")).splitlines()
    assert blind == "Detection unavailable: no box has yolo"
    assert unheard == "Cannot publish to Home Assistant: no broker"


def test_config_shows_the_slow_cameras_of_an_agent(tmp_path, in_process) -> None:
    node = SceneNode()
    node.slow = SLOW
    config = tmp_path / "node.toml"
    with closing(WebServer(node, "127.0.0.1:0")) as server:
        server.start()
        config.write_text(f'[web]\nlisten = "{server.url.removeprefix("http://")}"\n')
        code, output, _ = in_process("top", "--config", config, "--duration", "1ms")
    assert code == 0
    assert SLOW.describe("people", "door") in " ".join(output.split())

    code, _, errors = in_process("top", "--config", config)
    assert code == 2
    assert "no node answers at 127.0.0.1:" in errors

    config.write_text("")
    code, _, errors = in_process("top", "--config", config)
    assert code == 2
    assert "has no local web UI" in errors
