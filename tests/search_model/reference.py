"""Writes crops of the sample video, and the vectors that Hugging Face's Transformers gives them.

usage: python reference.py hf://OWNER/MODEL@REVISION VTEST.AVI FOLDER

It runs in an environment of its own; see requirements.txt. FOLDER gets the crops and vectors.json.
"""

import json
import sys
from pathlib import Path

import av
import torch
from PIL import Image
from transformers import AutoModel, AutoTokenizer, SiglipImageProcessorPil

BOXES = (0, 0, 768, 576), (240, 205, 295, 320), (490, 145, 540, 245), (640, 30, 768, 110)
TEXTS = "a white van", "Person with a red coat", "ein weißer Lieferwagen", "白い車", "car " * 100

address, video, folder = sys.argv[1:]
name, _, revision = address.removeprefix("hf://").partition("@")
model = AutoModel.from_pretrained(name, revision=revision).eval()
tokenizer = AutoTokenizer.from_pretrained(name, revision=revision)
processor = SiglipImageProcessorPil.from_pretrained(name, revision=revision)

Path(folder).mkdir(parents=True, exist_ok=True)
files = [str(Path(folder, f"{number}.jpg").absolute()) for number in range(len(BOXES))]
with av.open(video) as container:
    frame = next(container.decode(video=0)).to_image()
for box, file in zip(BOXES, files, strict=True):
    frame.crop(box).resize((224, 224)).save(file, quality=95)

texts = [text.lower() for text in TEXTS]
tokens = tokenizer(texts, padding="max_length", max_length=64, truncation=True, return_tensors="pt")
pixels = processor([Image.open(file) for file in files], return_tensors="pt")
with torch.no_grad():
    output = model(input_ids=tokens["input_ids"], pixel_values=pixels["pixel_values"])

vectors = {
    "images": dict(zip(files, output.image_embeds.tolist(), strict=True)),
    "texts": dict(zip(TEXTS, output.text_embeds.tolist(), strict=True)),
}
Path(folder, "vectors.json").write_text(json.dumps(vectors))
