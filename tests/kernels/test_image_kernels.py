"""The image kernels agree with their references, with and without vector instructions."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import Any

import av
import cv2
import numpy as np
import pytest

from edgesdk.core import images
from edgesdk.core.frames import ColourRange, ColourSpace
from edgesdk.core.images import ImagePlanes, TensorFormat, tensor_to_pixels
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import InputMismatch
from edgesdk.inference import Quantisation
from edgesdk.models.card import size_of
from edgesdk.models.card_schema import InputTensor
from edgesdk.models.preprocess import (
    Geometry,
    ImageEncoder,
    InputImage,
    ResizedRegion,
    place,
    region_of,
)
from tests.kernels import reference_images as reference


@pytest.fixture(autouse=True)
def _vectors_afterwards() -> Iterator[None]:
    yield
    images.use_vectors(True)


def pick(rng: np.random.Generator, *choices: Any) -> Any:
    return choices[rng.integers(len(choices))]


def random_spec(rng: np.random.Generator, **keys: Any) -> InputTensor:
    keys.setdefault("colour", pick(rng, "RGB", "BGR", "GRAY", "RGBA", "BGRA"))
    channels = 1 if keys["colour"] == "GRAY" else len(keys["colour"])
    size, layout = rng.integers(1, 70, 2).tolist(), pick(rng, "NHWC", "NCHW")
    each = tuple(rng.uniform(50, 130, channels).tolist())
    mean, scale = pick(rng, (None, None), (None, 255.0), (127.5, 127.5), (each, each[::-1]))
    return InputTensor(
        shape=(-1, *size, channels) if layout == "NHWC" else (-1, channels, *size),
        layout=layout,
        dtype=pick(rng, "float32", "float32", "float16", "uint8", "int8", "int32", "int64"),
        resize=pick(rng, "stretch", "letterbox", "crop"),
        pad=int(rng.integers(256)),
        mean=mean,
        scale=scale,
        quantisation=Quantisation(scale=1 / 100, zero_point=20),
        **keys,
    )


def random_size(rng: np.random.Generator, spec: InputTensor) -> list[int]:
    """Returns a width and height: the input's, twice that, or anything."""
    return [pick(rng, n, 2 * n, *rng.integers(1, [9, 99, 400]).tolist()) for n in size_of(spec)]


def random_box(rng: np.random.Generator, width: int, height: int) -> Any:
    return pick(rng, None, np.sort(rng.uniform(-3, (width, height), (2, 2)), axis=0).ravel())


def encode_every_way(spec: InputTensor, image: Any) -> tuple[np.ndarray, ResizedRegion]:
    """Checks all but the resizing, and returns the resized pixels without padding."""
    encoder = ImageEncoder(spec, align="centre")
    images.use_vectors(True)
    (small,) = encoder.shrink([image])
    tensor, geometries = encoder.encode([image, small], 2)
    assert images.use_vectors(False) == "portable"
    portable, _ = encoder.encode([image, small], 2)
    assert tensor.tobytes() == portable.tobytes() == 2 * tensor[0].tobytes()
    assert geometries == [small.geometry] * 2
    np.testing.assert_array_equal(tensor[0], reference.normalise(small.image, spec), strict=True)
    height, width = image[0].shape[:2]
    region = region_of(image[2], width, height)
    at = place(region, *size_of(spec), resize=spec.resize, centred=True, crop_fraction=1)
    inside = slice(at.top, at.top + at.height), slice(at.left, at.left + at.width)
    placed = small.image[inside].astype(int)
    small.image[inside] = spec.pad
    assert (small.image == spec.pad).all()
    return placed, at


@pytest.mark.slow
def test_pixels_are_resized_as_by_opencv() -> None:
    for seed in range(400):
        rng = np.random.default_rng(seed)
        spec = random_spec(
            rng, interpolation=pick(rng, *["linear"] * 9, "nearest", "area", "cubic")
        )
        (width, height), colour = random_size(rng, spec), pick(rng, "BGR", "RGB", "GRAY")
        memory = rng.integers(0, 256, (height, width, pick(rng, 3, 3, 4, 5)), np.uint8)
        pixels = memory[..., 0] if colour == "GRAY" else memory[..., :3]
        views = pixels.copy(), pixels[::-1], pixels[:, ::-1], pixels[..., ::-1]
        pixels = pick(rng, pixels, np.asfortranarray(pixels), *views)
        got, at = encode_every_way(spec, (pixels, colour, random_box(rng, width, height)))
        assert np.abs(got - reference.shrink(pixels, colour, spec, at)).max() <= 1, seed


def random_yuv(rng: np.random.Generator, width: int, height: int) -> YuvImage:
    stride = width + width % 2 + pick(rng, 0, 6)
    return YuvImage.from_buffer(
        rng.integers(0, 256, stride * (height + (height + 1) // 2), np.uint8),
        width,
        height,
        stride,
        nv12=pick(rng, False, True),
        colour_space=pick(rng, *set(ColourSpace) - {ColourSpace.SRGB}),
        colour_range=pick(rng, *ColourRange),
    )


@pytest.mark.slow
def test_yuv_planes_are_resized_and_then_converted() -> None:
    errors = []
    for seed in range(300):
        rng = np.random.default_rng(seed)
        spec = random_spec(rng, colour="RGB")
        size = random_size(rng, spec)
        image = random_yuv(rng, *size)
        got, at = encode_every_way(spec, (image, None, random_box(rng, *size)))
        errors.append((got - reference.resized_yuv(image, at)).ravel())
        # Each plane is rounded to 8 bits, and the conversion multiplies that by up to 2.2.
        assert np.abs(errors[-1]).max() < 3.5, seed
    assert abs(np.concatenate(errors).mean()) < 0.3


def test_to_bgr_is_within_rounding_and_a_box_is_a_part_of_the_whole() -> None:
    for seed in range(100):
        rng = np.random.default_rng(seed)
        width, height = rng.integers(1, 90, 2).tolist()
        image = random_yuv(rng, width, height)
        whole = image.to_bgr()
        exact = reference.resized_yuv(
            image, ResizedRegion((0, 0, width, height), 0, 0, width, height)
        )
        assert whole.shape == image.shape
        assert np.abs(whole[..., ::-1] - exact).max() < 0.6
        x1, y1, x2, y2 = box = region_of(random_box(rng, width, height), width, height)
        np.testing.assert_array_equal(image.to_bgr(box), whole[y1:y2, x1:x2])


@pytest.mark.parametrize(
    ("space", "name"), [(ColourSpace.BT601, "ITU601"), (ColourSpace.BT709, "ITU709")]
)
def test_to_bgr_looks_like_ffmpegs_conversion(space: ColourSpace, name: str) -> None:
    rng = np.random.default_rng(1)
    smooth = cv2.resize(rng.integers(0, 256, (3, 4, 3), np.uint8), (320, 240))
    rows = cv2.cvtColor(smooth, cv2.COLOR_BGR2YUV_I420)
    frame = av.VideoFrame.from_ndarray(rows, "yuv420p")
    wanted = frame.reformat(format="bgr24", src_colorspace=name, dst_colorspace=name).to_ndarray()
    got = YuvImage.from_buffer(rows.ravel(), 320, 240, 320, colour_space=space).to_bgr()
    assert np.abs(got.astype(int) - wanted).mean() < 1.5


def test_a_yuv_image_holds_its_memory_and_its_pixels_do_not() -> None:
    data = np.zeros(24, np.uint8)
    data.flags.writeable = False
    image, alive = YuvImage.from_buffer(data, 4, 4, 4), weakref.ref(data)
    luma, pixels = image.luma, image.to_bgr()
    del data, image
    assert alive() is not None
    assert not luma.flags.writeable
    del luma
    assert alive() is None
    assert pixels.flags.writeable


@pytest.mark.parametrize("vectors", [False, True])
@pytest.mark.parametrize("planar", [False, True])
def test_a_tensor_turns_back_into_its_pixels(planar: bool, vectors: bool) -> None:
    images.use_vectors(vectors)
    pixels = np.random.default_rng(1).integers(0, 256, (37, 61, 3), np.uint8)
    tensor = np.ascontiguousarray(pixels.transpose(2, 0, 1)) if planar else pixels
    unaligned = np.frombuffer(b"." + np.float32(tensor).tobytes(), np.float32, offset=1)
    for values, scale in (
        (tensor, 1),
        (unaligned.reshape(tensor.shape), 1),
        (tensor / np.float32(255), 255),
        (np.float16(tensor / 255), 255),
    ):
        np.testing.assert_array_equal(tensor_to_pixels(values, planar=planar, scale=scale), pixels)
    for value, level in ((np.nan, 0), (-np.inf, 0), (-3, 0), (300, 255), (np.inf, 255)):
        assert (tensor_to_pixels(np.full(tensor.shape, float(value)), planar=planar) == level).all()


@pytest.mark.parametrize("layout", ["NCHW", "NHWC"])
@pytest.mark.parametrize(
    ("keys", "unchanged"),
    [
        ({"scale": 255.0}, ("float32", 255)),
        ({"mean": 0.0, "scale": (255.0,) * 3}, ("float32", 255)),
        ({}, ("float32", 1)),
        ({"dtype": "uint8"}, ("uint8", 1)),
        ({"mean": 127.5, "scale": 255.0}, None),
        ({"dtype": "int8"}, None),
    ],
)
def test_a_clients_tensor_is_copied_only_if_the_model_takes_another_form(
    layout: str, keys: dict[str, Any], unchanged: Any
) -> None:
    pixels = np.random.default_rng(1).integers(0, 256, (5, 7, 3), np.uint8)
    forms = {"NHWC": pixels[None], "NCHW": pixels.transpose(2, 0, 1)[None].copy()}
    spec = InputTensor(shape=forms[layout].shape, layout=layout, **keys)
    encoder, geometry = ImageEncoder(spec, align="centre"), Geometry(7, 5, 0, 0, 1, 1)
    for form, values in forms.items():
        for dtype, scale in (("uint8", 1), ("float32", 1), ("float32", 255)):
            image = InputImage((values / scale).astype(dtype), geometry, scale)
            tensor, geometries = encoder.encode([image], 1)
            assert (tensor is image.tensor) == (form == layout and (dtype, scale) == unchanged)
            assert geometries == [geometry]
            for got in (tensor[0], encoder.encode([image, image], 2)[0][1]):
                np.testing.assert_allclose(got, reference.normalise(pixels, spec), atol=1e-6)
            np.testing.assert_array_equal(encoder.shrink([image])[0].image, pixels)
    with pytest.raises(InputMismatch, match=r"\(1, 4, 7, 3\)"):
        encoder.encode([InputImage(pixels[None, 1:], geometry)], 1)


def test_invalid_sizes_are_refused_before_any_read() -> None:
    plane, rgb, whole = np.zeros((4, 4), np.uint8), TensorFormat(4, 4, "RGB"), (0, 0, 4, 4)
    gray, image = (
        ImagePlanes.of_pixels(plane, "GRAY"),
        YuvImage(plane, plane[:2, :2], plane[2:, 2:]),
    )
    for attempt, message in (
        (lambda: ImagePlanes.of_pixels(plane, "BGR"), "not a BGR image"),
        (lambda: ImagePlanes.of_pixels(np.float32(plane), "GRAY"), "float32"),
        (lambda: ImagePlanes.of_pixels(plane[:0], "GRAY"), "not a GRAY image"),
        (lambda: YuvImage(plane, plane[:1, :2], plane[:2, :2]), "4:2:0"),
        (lambda: YuvImage.from_buffer(np.zeros(23, np.uint8), 4, 4, 4), "23 bytes"),
        (lambda: YuvImage.from_buffer(np.zeros(99, np.uint8), 4, 4, 3), "3 bytes per row"),
        (lambda: image.to_bgr((0, 0, 5, 4)), "not within"),
        (lambda: rgb.convert(gray, (1, 0, 4, 4), whole), "out of bounds"),
        (lambda: rgb.convert(gray, whole, (0, -1, 4, 4)), "out of bounds"),
        (
            lambda: rgb.fill(np.zeros((1, 4, 4, 3), np.uint8), [(gray, whole, whole)] * 2),
            "2 images",
        ),
        (lambda: rgb.fill(np.zeros((1, 4, 4, 3), np.uint8)[:, ::-1], []), "contiguous"),
        (lambda: tensor_to_pixels(np.zeros((4, 4, 3)), planar=True), "3 channels"),
    ):
        with pytest.raises(ValueError, match=message):
            attempt()


@pytest.mark.parametrize("colour_range", [ColourRange.LIMITED, ColourRange.FULL])
@pytest.mark.parametrize("colour_space", [ColourSpace.BT601, ColourSpace.BT709, ColourSpace.BT2020])
@pytest.mark.parametrize("resize", ["stretch", "letterbox", "crop"])
@pytest.mark.parametrize("nv12", [False, True])
def test_planes_for_jpeg_show_the_same_image_as_converted_pixels(
    colour_range: int, colour_space: int, resize: Any, nv12: bool
) -> None:
    """Chroma is smooth here, so that its resolution does not matter."""
    rng = np.random.default_rng(colour_space)
    width, height = 202, 118
    luma = rng.integers(70, 180, height * width, np.uint8)
    u, v = np.meshgrid(np.linspace(108, 148, width // 2), np.linspace(148, 108, height // 2))
    chroma = np.stack([u, v], axis=-1 if nv12 else 0).astype(np.uint8)
    data = np.concatenate([luma, chroma.ravel()])
    colours = {"colour_space": colour_space, "colour_range": colour_range}
    frame = YuvImage.from_buffer(data, width, height, width, nv12=nv12, **colours)
    spec = InputTensor(name="x", shape=(1, 96, 96, 3), dtype="uint8", colour="BGR", resize=resize)
    encoder = ImageEncoder(spec, align="centre")
    for box in (None, (31, 17, 92, 110)):
        planes = encoder.shrink_planes((frame, "BGR", box))
        (expected,), (actual,) = encoder.shrink([(frame, "BGR", box)]), encoder.shrink([planes])
        assert actual.geometry == expected.geometry
        difference = np.abs(actual.image.astype(int) - expected.image)
        # Padding that shares a chroma sample with the image takes its colour.
        assert np.percentile(difference, 97) <= 2
        assert difference.mean() < 1


@pytest.mark.parametrize(
    "keys",
    [
        {"shape": (1, 33, 32, 3)},
        {"shape": (1, 32, 32, 1), "colour": "GRAY"},
        {"interpolation": "area"},
    ],
)
def test_inputs_that_planes_cannot_serve_are_left_to_shrink(keys: dict[str, Any]) -> None:
    spec = InputTensor(**{"name": "x", "shape": (1, 32, 32, 3), "dtype": "uint8", **keys})
    frame = YuvImage.from_buffer(np.zeros(64 * 48 * 3 // 2, np.uint8), 64, 48, 64)
    assert ImageEncoder(spec, align="centre").shrink_planes((frame, "BGR", None)) is None
