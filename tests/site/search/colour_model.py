"""A mock of the search model, in the publisher's format. It knows the words red, green and blue."""

import io
import json
import struct

import numpy as np
import sentencepiece

from edgesdk.models.siglip import files
from edgesdk.models.siglip.files import DIMENSIONS, TOKENS

COLOURS = "red", "green", "blue"
PATCH = 56


def _tokenizer():
    model = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter([" ".join(COLOURS)]),
        model_writer=model,
        model_type="word",
        vocab_size=6,
        pad_id=0,
        eos_id=1,
        unk_id=2,
        bos_id=-1,
        minloglevel=2,
    )
    return model.getvalue()


def _linear(name, weight, bias=0.0):
    return {f"{name}.weight": weight, f"{name}.bias": np.full(len(weight), bias)}


def _inert_mlp(block):
    hidden = np.zeros((4, DIMENSIONS))
    return _linear(f"{block}.mlp.fc1", hidden) | _linear(f"{block}.mlp.fc2", hidden.T)


def _tensors(tokenizer):
    """Both halves average their tokens. The first three dimensions are the colours, and the next
    three their negatives, so that a layer normalisation keeps the direction."""
    same = np.eye(DIMENSIONS)
    ones = np.ones(DIMENSIONS)
    channels = np.zeros((DIMENSIONS, 3))
    channels[:6] = np.vstack([np.eye(3), -np.eye(3)])

    words = np.zeros((tokenizer.vocab_size(), DIMENSIONS))
    for colour, rgb in zip(COLOURS, 2 * np.eye(3) - 1, strict=True):
        words[tokenizer.encode(colour)] = channels @ rgb

    vision = {
        **_linear("embeddings.patch_embedding", np.tile(channels[..., None, None], (PATCH, PATCH))),
        "embeddings.position_embedding.weight": np.zeros((1, DIMENSIONS)),
        **_linear("post_layernorm", ones),
        "head.probe": np.zeros((1, 1, DIMENSIONS)),
        "head.attention.in_proj_weight": np.vstack([0 * same, 0 * same, same]),
        "head.attention.in_proj_bias": np.zeros(3 * DIMENSIONS),
        **_linear("head.attention.out_proj", same),
        **_linear("head.layernorm", ones),
        **_inert_mlp("head"),
    }
    block = "encoder.layers.0"
    text = {
        "embeddings.token_embedding.weight": words,
        "embeddings.position_embedding.weight": np.zeros((TOKENS, DIMENSIONS)),
        **_linear(f"{block}.layer_norm1", ones),
        **_linear(f"{block}.layer_norm2", ones),
        **_inert_mlp(block),
        **_linear("final_layer_norm", ones),
        **_linear("head", same, bias=0.001),
    }
    for part, weight in {"q": 0 * same, "k": 0 * same, "v": same, "out": same}.items():
        text |= _linear(f"{block}.self_attn.{part}_proj", weight)

    towers = {"vision_model": vision, "text_model": text}
    return {f"{tower}.{name}": value for tower in towers for name, value in towers[tower].items()}


def write_published_files(folder):
    folder.mkdir(parents=True, exist_ok=True)
    tokenizer = _tokenizer()
    (folder / files.TOKENIZER).write_bytes(tokenizer)

    entries = {}
    data = bytearray()
    for name, value in _tensors(
        sentencepiece.SentencePieceProcessor(model_proto=tokenizer)
    ).items():
        start = len(data)
        data += value.astype("<f4").tobytes()
        entries[name] = {"dtype": "F32", "shape": value.shape, "data_offsets": [start, len(data)]}
    header = json.dumps(entries).encode()
    (folder / files.CHECKPOINT).write_bytes(struct.pack("<Q", len(header)) + header + data)


def install_in(cache):
    from edgesdk.models.siglip.conversion import convert
    from edgesdk.models.siglip.installation import write_manifest

    write_published_files(cache / "published")
    convert(cache / "published", files.model_folder(cache))
    write_manifest(files.model_folder(cache))
    return cache
