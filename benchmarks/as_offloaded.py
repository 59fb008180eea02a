"""Runs an edgesdk command in which every model input is compressed as if it were offloaded.

usage: python benchmarks/as_offloaded.py JPEG_QUALITY COMMAND [ARGUMENT ...]
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from edgesdk.cli.entry import main
from edgesdk.cluster.offload.codec import group_codec
from edgesdk.runtime.models.loaded_model import LoadedModel


def compress_inputs(quality: int) -> None:
    """Makes all models of this process receive their images as JPEG of *quality*."""
    encode = LoadedModel.encode
    group: Any = SimpleNamespace(id=1, model=1, variant=0)

    def encode_compressed(model: LoadedModel, images: Sequence[Any], **options: Any) -> Any:
        codec = group_codec(model, quality)
        header, parts = codec.encode(group, codec.detach(images, for_jpeg=True), (), exact=False)
        received, _ = codec.decode(header, parts)
        return encode(model, list(received), **options)

    patch.object(LoadedModel, "encode", encode_compressed).start()


if __name__ == "__main__":
    compress_inputs(int(sys.argv.pop(1)))
    main()
