"""The options of a request, whatever a client sends."""

from contextlib import suppress

from hypothesis import given
from hypothesis import strategies as st

from edgesdk.errors import MalformedMessage
from edgesdk.graph.regions.layout import Layout, contains
from edgesdk.integrations.clients.images import choose_regions
from edgesdk.integrations.clients.protocol import MAX_RECTANGLES, Refusal, RequestOptions

COORDINATES = st.integers(0, 4000) | st.integers(0, 65535)
SIDES = st.integers(1, 6000)


@given(st.binary(max_size=600))
def test_any_bytes_are_options_or_malformed(data):
    with suppress(MalformedMessage):
        assert len(RequestOptions.unpack(data).rectangles) <= MAX_RECTANGLES


@given(st.lists(st.tuples(*[COORDINATES] * 4), min_size=1, max_size=8), SIDES, SIDES)
def test_rectangles_give_regions_within_the_image_and_no_more_than_tiles(boxes, width, height):
    layout = Layout((0, 0, width, height), (416, 416))
    with suppress(Refusal):
        regions = choose_regions(RequestOptions(rectangles=boxes), layout)
        assert layout.whole in regions
        assert len(regions) <= len(layout.tiles())
        assert all(contains(layout.area, region.box) for region in regions)
