"""Interprets NVIDIA's error messages, and names what a GPU needs for ONNX Runtime.

The limits are those of the kernels in the onnxruntime-gpu wheels: 1.23 to 1.26 (CUDA 12) start at
compute capability 6.0, and 1.32 (CUDA 13) at 7.5.
"""

from __future__ import annotations

import re
import subprocess
from contextlib import suppress

from edgesdk.errors import BackendError, DeviceUnavailable, EdgeError
from edgesdk.inference.cuda import cuda

_REPLACE = "pip uninstall -y onnxruntime onnxruntime-gpu && pip install"
INSTALL = f"in the edgesdk clone, run: {_REPLACE} '.[cuda]'"
# cuDNN 9.11 dropped the GPUs before Turing.
_INSTALL_12 = f"run: {_REPLACE} 'onnxruntime-gpu[cuda,cudnn]<1.27' 'nvidia-cudnn-cu12<9.11'"
DRIVER = "install NVIDIA's driver; in a container: --gpus all"
NO_TENSORRT = "TensorRT's libraries (libnvinfer) are not installed; CUDA does not need them"
# The lowest compute capability that the builds for CUDA 12 and 13 support.
_OLDEST_FOR_12 = 6.0
_OLDEST_FOR_13 = 7.5

_FAILED_CALL = re.compile(r"(CUDA|CUDNN\w*|CUBLAS) (failure|error)|cudaError|Cuda Runtime", re.I)
_NO_MEMORY = re.compile(r"out of memory|ALLOC_FAILED|failed to allocate", re.I)
_NO_KERNEL = re.compile(r"no kernel image|NoKernelImage|ARCH_MISMATCH")
_NO_DRIVER = re.compile(r"driver version is insufficient|no CUDA-capable device|libcuda\.so")
_NO_LIBRARY = re.compile(r"(lib[\w.]+): cannot open shared object file")


def is_fatal(message: str) -> bool:
    """Returns whether a library's *message* reports a failed CUDA call, other than for memory.

    Libraries rarely pass on CUDA's own code, so any such failure is taken to be permanent for the
    process.
    """
    return bool(_FAILED_CALL.search(message)) and not _NO_MEMORY.search(message)


def first_gpu() -> tuple[str, float] | None:
    """Returns the name and compute capability of the first GPU; None if no driver reports them."""
    with suppress(BackendError):
        return "this GPU", float(cuda().capability(0))
    query = ["nvidia-smi", "--query-gpu=name,compute_cap", "--format=csv,noheader"]
    with suppress(OSError, subprocess.TimeoutExpired):
        output = subprocess.run(query, capture_output=True, text=True, timeout=10).stdout
        if match := re.match(r"(.+), (\d+\.\d+)", output):
            return match[1], float(match[2])
    return None


def remedy(gpu: tuple[str, float] | None) -> str:
    """Returns what to install so that ONNX Runtime uses *gpu*, as :func:`first_gpu` returns it."""
    if gpu is None:
        return INSTALL
    name, capability = gpu
    if capability >= _OLDEST_FOR_13:
        return INSTALL

    text = (
        f"{name} has compute capability {capability}, which is not supported by the current "
        f"onnxruntime-gpu ({_OLDEST_FOR_13} and newer)"
    )
    if capability >= _OLDEST_FOR_12:
        return f"{text}; for its CUDA 12 build, {_INSTALL_12}"
    return f"{text} or its CUDA 12 build; to use Vulkan, run: pip install onnxruntime-ep-webgpu"


def check_supported(cuda_version: str) -> None:
    """Raises DeviceUnavailable if a build for *cuda_version* cannot have kernels for the GPU."""
    major = cuda_version.partition(".")[0]
    gpu = first_gpu() if major.isdigit() and int(major) >= 13 else None
    if gpu is not None and gpu[1] < _OLDEST_FOR_13:
        raise DeviceUnavailable(remedy(gpu), backend="onnxruntime", device="CUDA")


def explain(error: EdgeError, output: str) -> EdgeError:
    """Returns an error that names the cause and the remedy, if *error* or ONNX Runtime's log
    *output* shows an incomplete installation; otherwise *error*.
    """
    if not isinstance(error, BackendError):
        return error

    message = f"{error}\n{error.detail}"
    # The last missing library is the provider's own; preloading reports optional ones too.
    searched = f"{output}\n{message}" if isinstance(error, DeviceUnavailable) else message
    missing = _NO_LIBRARY.findall(searched)[-1:]

    if _NO_KERNEL.search(message):
        cause = f"this GPU is not supported by the installed onnxruntime-gpu; {remedy(first_gpu())}"
    elif _NO_DRIVER.search(" ".join([message, *missing])):
        cause = f"no GPU with a recent driver was found (CUDA 13 needs 580 or newer); {DRIVER}"
    elif "install TensorRT libraries" in message or "libnvinfer" in "".join(missing):
        cause = NO_TENSORRT
    elif missing:
        cause = f"{missing[0]} is not installed; {remedy(first_gpu())}"
    else:
        return error
    return DeviceUnavailable(
        f"ONNX Runtime cannot use {error.device or 'CUDA'}: {cause}",
        backend=error.backend,
        device=error.device,
        detail=f"{message}\n{output}".strip(),
    )
