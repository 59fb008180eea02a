"""Whichever OpenCV wheel is in effect, what it lacks comes with the command that installs it."""

import sys
from importlib.metadata import version
from pathlib import Path
from types import ModuleType

import cv2
import pytest

from edgesdk.errors import UsageError
from edgesdk.node.diagnostics import system
from edgesdk.programs import human_detection
from edgesdk.support.images import opencv
from edgesdk.support.images.opencv import OpenCvWheel


def test_the_wheel_is_named_as_pip_names_it():
    wheel = opencv.active_wheel()
    assert str(wheel) == f"{wheel.name} {version(wheel.name)}"


@pytest.mark.parametrize("has_extension_module", [False, True])
def test_the_wheel_is_found_while_another_thread_imports_it(monkeypatch, has_extension_module):
    wheel = opencv.active_wheel()
    monkeypatch.syspath_prepend(Path(cv2.__file__).parent)
    monkeypatch.delitem(sys.modules, "cv2")
    if has_extension_module:
        monkeypatch.setitem(sys.modules, "cv2", ModuleType("cv2"))
    assert opencv.active_wheel.__wrapped__() == wheel


def test_a_missing_class_names_a_wheel_that_keeps_the_windows(monkeypatch):
    monkeypatch.delattr(cv2, "HOGDescriptor")
    monkeypatch.setattr(opencv, "active_wheel", lambda: OpenCvWheel("5.1", False, False))
    with pytest.raises(UsageError, match=r"pip install .* opencv-contrib-python==5\.1"):
        human_detection.build()


@pytest.mark.parametrize("is_headless", [True, False])
def test_doctor_reports_lost_windows_until_they_are_restored(is_headless, monkeypatch):
    monkeypatch.setattr(system, "_is_installed", lambda name: True)
    monkeypatch.setattr(system, "active_wheel", lambda: OpenCvWheel("5.1", True, is_headless))
    assert ("opencv-contrib-python==5.1" in str(list(system._opencv()))) == is_headless
