"""Starts RTSP servers that others wrote, on loopback and with a password."""

import json
import os
import signal
import socket
import subprocess
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from edgesdk.support.listen import free_port
from tests.waiting import PATIENCE, wait_for

USER = "ann"
PASSWORD = "s3cr@t#1"


class RtspServer:
    """Serves each ``CODEC.mp4`` of *videos* at ``/CODEC``. *scheme* is ``basic`` or ``digest``.
    With a *certificate*, which includes its key, it serves ``rtsps``."""

    def __init__(self, folder, videos, scheme, certificate=None):
        self.folder, self.videos = folder, videos
        self.scheme, self.certificate = scheme, certificate
        self.log = folder / "server.log"
        self._first_port = free_port(6)
        self.port = self._first_port

    def url(self, codec="h264", password=PASSWORD):
        scheme = "rtsps" if self.certificate else "rtsp"
        return f"{scheme}://{USER}:{quote(password)}@127.0.0.1:{self.port}/{codec}"

    def start(self):
        with self.log.open("w") as log:
            self._process = subprocess.Popen(
                self._command(), cwd=self.folder, stdout=log, stderr=log, start_new_session=True
            )
        wait_for(self._has_started, "the server's start")

    def stop(self):
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGTERM)
        self._process.wait(PATIENCE)

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()

    def _has_started(self):
        assert self._process.poll() is None, self.log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


class GStreamer(RtspServer):
    def _command(self):
        script = Path(__file__).with_name("gstreamer_server.py")
        login = self.scheme, USER, PASSWORD, self.certificate or ""
        return ["/usr/bin/python3", "-I", script, str(self.port), self.videos, *login]


class MediaMtx(RtspServer):
    """Each video is live, and loops."""

    def _command(self):
        plain_port = self._first_port + 1 if self.certificate else self.port
        rtp_port = (self._first_port + 3) // 2 * 2  # it must be even
        settings = {
            **dict.fromkeys(("rtmp", "hls", "webrtc", "srt"), False),
            "rtspAddress": f"127.0.0.1:{plain_port}",
            "rtpAddress": f"127.0.0.1:{rtp_port}",
            "rtcpAddress": f"127.0.0.1:{rtp_port + 1}",
            "rtspTransports": ["tcp"] if self.certificate else ["tcp", "udp"],
            "rtspAuthMethods": [self.scheme],
            "authInternalUsers": [
                {"user": "any", "permissions": [{"action": "publish"}]},
                {"user": USER, "pass": PASSWORD, "permissions": [{"action": "read"}]},
            ],
            "paths": {},
        }
        if self.certificate:
            settings |= {"rtspEncryption": "optional", "rtspsAddress": f"127.0.0.1:{self.port}"}
            settings |= dict.fromkeys(("rtspServerKey", "rtspServerCert"), str(self.certificate))
        for video in self.videos.glob("*.mp4"):
            publish = f"ffmpeg -v error -re -stream_loop -1 -i {video} -c copy -f rtsp"
            target = f"-rtsp_transport tcp rtsp://127.0.0.1:{plain_port}/{video.stem}"
            command = {"runOnInit": f"{publish} {target}", "runOnInitRestart": True}
            settings["paths"][video.stem] = command
        (self.folder / "mediamtx.yml").write_text(json.dumps(settings))
        return ["mediamtx", "mediamtx.yml"]

    def _has_started(self):
        video_count = len(list(self.videos.glob("*.mp4")))
        return super()._has_started() and self.log.read_text().count("is publishing") >= video_count
