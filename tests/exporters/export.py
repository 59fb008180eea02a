"""Exports models with random weights, and records what the exporter's own code finds with them.

usage: export.py FOLDER [NAME...]     in an environment with requirements.txt; by default all

Each export gets a folder with the model, ``frame.png`` and ``expected.json``. This file does not
import edgesdk: the exporters need another build of OpenCV.
"""

import json
import os
import sys
from pathlib import Path

import cv2
import numpy as np
import torch

NAMES = ["no_helmet", "safety vest", "вилочный_погрузчик"]
YOLO_SIDE = 160
DETR_SIDE = 288  # its grid has more cells than there are queries
IOU = 0.45  # a card's default
DISTANCE_BINS = 16  # of each side of a box
OBJECTS = 12  # about so many reach the score that is chosen

# architecture, number of classes, and the arguments of export()
ULTRALYTICS = {
    "yolo11": ("yolo11n.yaml", 3, {"format": "onnx"}),
    "yolo11-two-classes": ("yolo11n.yaml", 2, {"format": "onnx", "dynamic": True}),
    "yolo11-nms": ("yolo11n.yaml", 3, {"format": "onnx", "nms": True}),
    "yolo11-openvino": ("yolo11n.yaml", 3, {"format": "openvino", "dynamic": True}),
    "yolo11-litert": ("yolo11n.yaml", 3, {"format": "litert"}),
    "yolo26": ("yolo26n.yaml", 3, {"format": "onnx", "nms": False}),
    "yolo26-openvino": ("yolo26n.yaml", 3, {"format": "openvino", "nms": False}),
    "segment": ("yolo11n-seg.yaml", 3, {"format": "onnx"}),
    "pose-openvino": ("yolo11n-pose.yaml", 1, {"format": "openvino"}),
    "oriented": ("yolo11n-obb.yaml", 3, {"format": "onnx"}),
    "oriented-openvino": ("yolo11n-obb.yaml", 1, {"format": "openvino"}),
    "oriented-litert": ("yolo11n-obb.yaml", 3, {"format": "litert"}),
    "oriented-yolo26": ("yolo26n-obb.yaml", 3, {"format": "onnx", "nms": False}),
    "classify": ("yolo11n-cls.yaml", 3, {"format": "onnx"}),
    "classify-openvino": ("yolo11n-cls.yaml", 3, {"format": "openvino"}),
    "rtdetr": ("rtdetr-l.yaml", 3, {"format": "onnx"}),
    "rtdetr-openvino": ("rtdetr-l.yaml", 2, {"format": "openvino"}),
    "rtdetr-litert": ("rtdetr-l.yaml", 3, {"format": "litert"}),
}
RFDETR = {
    "rfdetr": ("RFDETRNano", 3, {"format": "onnx"}),
    "rfdetr-one-class": ("RFDETRNano", 1, {"format": "onnx", "dynamic_batch": True}),
    "rfdetr-openvino": ("RFDETRNano", 3, {"format": "openvino", "openvino_precision": "float32"}),
    "rfdetr-litert": ("RFDETRNano", 3, {"format": "litert"}),
    "rfdetr-segment": ("RFDETRSegNano", 3, {"format": "onnx"}),
}


def make_frame(side):
    """Returns a frame of 2 x 1 *side* that every resizer shrinks to the same pixels, since a random
    network amplifies differences in rounding."""
    blotches = np.random.default_rng(1).integers(0, 256, (side // 16, side // 8, 3), np.uint8)
    smooth = cv2.resize(blotches, (side, side // 2), interpolation=cv2.INTER_CUBIC)
    return smooth.repeat(2, axis=0).repeat(2, axis=1)


def score_in_a_gap(scores):
    """Returns a threshold that about OBJECTS of *scores* reach, and that none is close to."""
    ranked = np.sort(scores)[::-1][OBJECTS // 2 : 2 * OBJECTS]
    widest = np.argmax(ranked[:-1] - ranked[1:])
    return float(ranked[widest : widest + 2].mean())


def make_responsive(network, frame):
    """Sets the weights so that the outputs depend on the image, which the initial ones do not."""
    for name, module in network.named_modules():
        if isinstance(module, torch.nn.BatchNorm2d):
            module.momentum = 1.0
            module.weight.data.fill_(0.3)
        elif "score_head" in name and isinstance(module, torch.nn.Linear):
            module.bias.data.fill_(-2.0)
        elif isinstance(module, torch.nn.Conv2d) and module.bias is not None:
            module.bias.data.fill_(-1.0 if "cv3" in name else 1.0)
            module.weight.data *= 4
            if "cv2" in name and len(module.bias) == 4 * DISTANCE_BINS:  # small boxes
                module.bias.data = -0.7 * torch.arange(DISTANCE_BINS).repeat(4)

    rgb = frame[..., ::-1]
    stretched = cv2.resize(rgb, (YOLO_SIDE, YOLO_SIDE))
    padding = [(YOLO_SIDE // 4, YOLO_SIDE // 4), (0, 0), (0, 0)]
    letterboxed = np.pad(rgb[::2, ::2], padding, constant_values=114)
    cropped = rgb[:, YOLO_SIDE // 2 : -YOLO_SIDE // 2]
    images = torch.from_numpy(np.stack([stretched, letterboxed, cropped])).permute(0, 3, 1, 2)

    network.eval()
    for module in network.modules():
        module.training = isinstance(module, torch.nn.BatchNorm2d)
    with torch.no_grad():
        network(images / 255)
    network.eval()


def export_ultralytics(architecture, classes, arguments, frame):
    import ultralytics

    loader = ultralytics.RTDETR if architecture.startswith("rtdetr") else ultralytics.YOLO
    model = loader(architecture)
    network = type(model.model)(architecture, nc=classes, verbose=False)
    network.args = model.model.args
    network.task = model.task
    network.names = dict(enumerate(NAMES[:classes]))
    make_responsive(network, frame)
    model.model = network

    exported = Path(model.export(imgsz=YOLO_SIDE, conf=0.01, iou=IOU, **arguments))
    reloaded = ultralytics.YOLO(exported, task=model.task)
    (result,) = reloaded.predict(frame, imgsz=YOLO_SIDE, conf=0.01, iou=IOU, rect=False)
    file = next(exported.glob("*.xml")) if exported.is_dir() else exported
    if result.probs is not None:
        scores = dict(zip(result.names.values(), result.probs.data.tolist(), strict=True))
        return {"file": str(file), "class_scores": scores}

    boxes = result.boxes if result.obb is None else result.obb
    labels = [result.names[int(number)] for number in boxes.cls]
    expected = describe(file, labels, boxes.conf.numpy(), boxes.xyxy.numpy())
    if result.keypoints is not None:
        expected["keypoints"] = result.keypoints.xy[: len(expected["labels"])].tolist()
    return expected


def export_rfdetr(architecture, classes, arguments, frame):
    import rfdetr

    model = getattr(rfdetr, architecture)(
        pretrain_weights=None, num_classes=classes, resolution=DETR_SIDE, device="cpu"
    )
    model.model.class_names = NAMES[:classes]
    for name, parameter in model.model.model.named_parameters():
        if "class_embed" in name:
            parameter.data.normal_(0, 0.05)
        elif "bbox_embed.layers.2.weight" in name:
            parameter.data.normal_(0, 0.005)

    detections = model.predict(frame[..., ::-1].copy(), threshold=0.01)
    detections = detections[detections.class_id < classes]  # the spare column is no class
    file = model.export(output_dir=".", verbose=False, **arguments)
    labels = detections.data["class_name"].tolist()
    return describe(file, labels, detections.confidence, detections.xyxy)


def describe(file, labels, scores, boxes):
    """Returns the best of the detections, which are ordered by descending score."""
    score = score_in_a_gap(scores)
    count = int((scores >= score).sum())
    return {
        "file": str(file),
        "score": score,
        "iou": IOU,
        "labels": labels[:count],
        "scores": scores[:count].tolist(),
        "boxes": boxes[:count].tolist(),
    }


def keep_openvino_in_float32():
    """Ultralytics leaves the precision to OpenVINO, which takes bfloat16 on a CPU that has it."""
    import openvino

    class ExactCore(openvino.Core):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.set_property("CPU", {"INFERENCE_PRECISION_HINT": openvino.Type.f32})

    openvino.Core = ExactCore


def main(root, *names):
    # No downloads, and no telemetry. The exporters are imported later.
    os.environ.update(YOLO_AUTOINSTALL="false", YOLO_OFFLINE="true", HF_HUB_OFFLINE="1")
    os.environ.update(ORT_DISABLE_TELEMETRY="1")
    sys.modules["openvino_telemetry"] = None
    keep_openvino_in_float32()

    for name in names or [*ULTRALYTICS, *RFDETR]:
        folder = root / name
        folder.mkdir(parents=True)
        os.chdir(folder)
        torch.manual_seed(0)

        if name in ULTRALYTICS:
            frame = make_frame(YOLO_SIDE)
            expected = export_ultralytics(*ULTRALYTICS[name], frame)
        else:
            frame = make_frame(DETR_SIDE)
            expected = export_rfdetr(*RFDETR[name], frame)
        cv2.imwrite("frame.png", frame)
        Path("expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute(), *sys.argv[2:])
