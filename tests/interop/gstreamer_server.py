"""Serves each FOLDER/CODEC.mp4 at /CODEC with GStreamer's RTSP server. Run it with Debian's Python.

usage: gstreamer_server.py PORT FOLDER basic|digest USER PASSWORD [CERTIFICATE]
"""

import sys
from pathlib import Path

import gi

gi.require_version("Gst", "1.0")
gi.require_version("GstRtsp", "1.0")
gi.require_version("GstRtspServer", "1.0")
from gi.repository import Gio, GLib, Gst, GstRtsp, GstRtspServer  # noqa: E402


def create_login(scheme, user, password, certificate):
    login = GstRtspServer.RTSPAuth()
    token = GstRtspServer.RTSPToken()
    token.set_string("media.factory.role", "viewer")
    if scheme == "digest":
        login.set_supported_methods(GstRtsp.RTSPAuthMethod.DIGEST)
        login.add_digest(user, password, token)
    else:
        login.add_basic(GstRtspServer.RTSPAuth.make_basic(user, password), token)
    if certificate:
        login.set_tls_certificate(Gio.TlsCertificate.new_from_file(certificate))
    return login


def create_stream(video):
    codec = video.stem
    stream = GstRtspServer.RTSPMediaFactory()
    stream.set_launch(
        f"( filesrc location={video} ! qtdemux ! {codec}parse ! "
        f"rtp{codec}pay name=pay0 config-interval=1 )"
    )
    permissions = GstRtspServer.RTSPPermissions()
    for permission in "media.factory.access", "media.factory.construct":
        permissions.add_permission_for_role("viewer", permission, True)
    stream.set_permissions(permissions)
    return stream


def main(port, folder, scheme, user, password, certificate=""):
    Gst.init(None)
    server = GstRtspServer.RTSPServer(address="127.0.0.1", service=port)
    server.set_auth(create_login(scheme, user, password, certificate))
    for video in Path(folder).glob("*.mp4"):
        server.get_mount_points().add_factory(f"/{video.stem}", create_stream(video))
    server.attach(None)
    GLib.MainLoop().run()


if __name__ == "__main__":
    main(*sys.argv[1:])
