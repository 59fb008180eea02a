"""Decodes a model's output tensors to boxes, labels and vectors, one module per model family."""
