"""The status of a camera whose firmware has two outputs."""

from edgesdk.capture.firmware.combined_status import with_main_stream
from edgesdk.capture.status import CameraState, CameraStatus


def test_damaged_video_is_a_loss_to_the_recording_but_not_to_the_analysis():
    ring = CameraStatus(state=CameraState.STREAMING, frames=50)
    main = CameraStatus(state=CameraState.STREAMING, frames=300, damaged=90, unrecorded=20)
    status = with_main_stream(ring, main, is_recorded=True)
    assert (status.frames, status.damaged, status.unrecorded) == (50, 0, 20)
