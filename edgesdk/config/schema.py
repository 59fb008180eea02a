"""Defines the tables and keys of a node's configuration, and what a reload does with each.

The configuration reference is generated from the ``Attributes`` of these docstrings. A key without
a :class:`~edgesdk.config.reload_effects.OnReload` among its annotations needs a restart.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from edgesdk.config.reload_effects import OnReload
from edgesdk.support.durations import HOURS_FORM, SIZE_FORM, SPACE_FORM
from edgesdk.support.listen import OPEN_LISTEN_FORM
from edgesdk.support.speeds import SPEED_FORM, SpeedUnit
from edgesdk.support.time_units import DAY, HOUR

MIN_RESULTS_NS = HOUR
DEFAULT_RESULTS_NS = 365 * DAY
"""The retention period of results."""


class Duration(int):
    """A duration in nanoseconds, written in the file as a string such as ``"500ms"``."""


class Delay(Duration):
    """A duration that may be zero."""


class ListenAddress(str):
    """``HOST:PORT`` on loopback, parsed by :func:`edgesdk.support.listen.parse_listen`."""


def _text(description: str, max_length: int = 4096, pattern: str | None = None) -> Meta:
    return Meta(min_length=1, max_length=max_length, pattern=pattern, description=description)


def _integer_range(low: int, high: int, description: str) -> Meta:
    return Meta(ge=low, le=high, description=description)


Flag = Annotated[bool, Meta(description="true or false")]
Folder = Annotated[str, _text("a folder's path")]
MAX_TITLE_LENGTH = 100

Name = Annotated[
    str,
    Meta(
        pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z",
        description="a name of letters, digits, '.', '_' and '-', 64 at most",
    ),
]
MemberAddress = Annotated[
    str,
    Meta(
        pattern=r"^[^\s:/]{1,255}:[0-9]{1,5}\Z",
        description='HOST:PORT, such as "0.0.0.0:7440"; IPv4 only',
    ),
]
DeviceAddress = Annotated[
    str,
    Meta(
        pattern=r"^[a-z0-9_-]{1,64}:[^\s]{1,255}\Z",
        description='BACKEND:ADDRESS, such as "zmq:tcp://mac.local:5555"',
    ),
]
FrigateAddress = Annotated[
    str,
    _text(
        '"tcp://127.0.0.1:5555" or "ipc:///folder/file"',
        128,
        r"^(tcp://[^\s/]+:[0-9]{1,5}|ipc:///\S+)\Z",
    ),
]
OpenAddress = Annotated[str, _text(OPEN_LISTEN_FORM, 64)]
PemFile = Annotated[str, _text("a PEM file's path")]
BrokerUrl = Annotated[str, _text('"mqtt://HOST[:PORT]"', 1024)]
HostName = Annotated[
    str,
    _text(
        'a host name without a scheme, such as "nvr.example.com" or "nvr.example.com:4430"',
        259,
        r"^[\w.-]+(:[1-9][0-9]{0,4})?\Z",
    ),
]
_HOST_NAMES = 'a list of host names, such as ["nvr.example.com"]'
_BACKENDS = 'a list of backend names, such as ["openvino"]'
_DEVICES = 'a list of devices, such as "zmq:tcp://mac.local:5555"'
_NODE_NAMES = 'a list of node names, such as ["attic", "garage"]'
_CAMERAS = 'a list of camera names, such as ["door"]'
_Names = Annotated[
    tuple[Annotated[str, _text("a name", 200)], ...],
    Meta(description='a list of names, such as ["porch"]'),
]
_ApplicationName = Annotated[str, _text("an application's name", 200)]
_AttributeText = Annotated[str, _text("a text in quotation marks", 200)]
_Attributes = Annotated[
    dict[
        _AttributeText, _AttributeText | Annotated[tuple[_AttributeText, ...], Meta(min_length=1)]
    ],
    Meta(description='a table of texts, such as { colour = "red" }'),
]
_FRAMES = '"node", "site" or "cluster"'
PlaceName = Annotated[str, _text("a place's name", 200, r"^[^\x00-\x1f\x7f]+\Z")]
Occupancy = Annotated[int, _integer_range(0, 10**6, "a whole number from 0 to 1000000")]
_RESET_TIME = _text(
    'a time from "00:00" to "23:59" in quotes, or "off"',
    pattern=r"^(([01]?[0-9]|2[0-3]):[0-5][0-9]|off)\Z",
)


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of this machine.

    Attributes:
        name: The node's name. Default: the host name.
        threads: Threads per inference session. Default: all cores, but fewer on a node without
            ``[serve]`` while its deadlines and load allow.
        backends: Backends to use, in order of preference, such as ``["openvino"]``. Default: all,
            by measured cost.
        devices: Devices that are not found automatically, such as ``["zmq:tcp://mac.local:5555"]``,
            or a LiteRT delegate's library with its options: ``["delegate:LIBRARY?KEY=VALUE"]``.
        decode: ``"auto"`` decodes video in hardware where that works. Default: ``"software"``.
        state: Folder for outboxes, the crash ledger and other state. Default:
            ``$XDG_STATE_HOME/edgesdk``.
        cache: Folder for downloaded and compiled models. Default: ``$XDG_CACHE_HOME/edgesdk``.
        programs: Accept and run programs that the cluster's administrators upload.
        time_zone: The time zone of notification hours, reports and commands, such as
            ``"Europe/Berlin"``. Default: the machine's; with shared cameras, their editor's.
        speed_unit: The unit of speeds in reports, on pages, in notifications and in Home Assistant:
            ``"km/h"`` or ``"mph"``. Results and SQL have metres per second.
        keep_totals: ``edgesdk run`` continues the totals of its last run, as an agent does.
    """

    name: Name | None = None
    threads: (
        Annotated[int, _integer_range(1, 1024, "a whole number of threads, 1 to 1024")] | None
    ) = None
    backends: Annotated[
        tuple[Annotated[str, _text("a backend's name", 64)], ...], Meta(description=_BACKENDS)
    ] = ()
    devices: Annotated[tuple[DeviceAddress, ...], Meta(description=_DEVICES)] = ()
    decode: Annotated[
        Annotated[Literal["auto", "software"], Meta(description='"auto" or "software"')] | None,
        OnReload.REOPENS,
    ] = None
    state: Folder | None = None
    cache: Folder | None = None
    programs: Annotated[Flag, OnReload.AT_ONCE] = False
    time_zone: Annotated[Annotated[str, _text("a time zone", 100)] | None, OnReload.AT_ONCE] = None
    keep_totals: Flag = False
    speed_unit: Annotated[SpeedUnit, Meta(description='"km/h" or "mph"'), OnReload.AT_ONCE] = "km/h"


class WebConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The web UI, metrics and health checks.

    Attributes:
        listen: ``HOST:PORT`` on loopback, such as ``"127.0.0.1:8080"``. Default: no server.
        require_token: Require the token in ``web.token`` of the state folder from every client of
            ``listen`` and ``monitoring``, on every route.
        remote: ``HOST:PORT`` on which other computers open the web UI, over HTTPS and with
            sign-in, such as ``"0.0.0.0:8443"``. Default: no remote access.
        certificate: PEM file with the certificate chain for ``remote``. Default: a self-signed
            certificate.
        key: PEM file with its private key, if that is not in the same file.
        behind: Host names of an HTTPS reverse proxy, with ``:PORT`` if browsers use another than
            443. ``remote`` then serves plain HTTP to that proxy, and still requires sign-in.
        monitoring: ``HOST:PORT`` that serves only ``/healthz``, ``/readyz`` and ``/metrics``,
            without authentication, such as ``"0.0.0.0:9440"``.
    """

    listen: Annotated[ListenAddress | None, OnReload.AT_ONCE] = None
    require_token: Annotated[Flag, OnReload.AT_ONCE] = False
    remote: Annotated[OpenAddress | None, OnReload.AT_ONCE] = None
    certificate: Annotated[PemFile | None, OnReload.AT_ONCE] = None
    key: Annotated[PemFile | None, OnReload.AT_ONCE] = None
    behind: Annotated[tuple[HostName, ...], Meta(description=_HOST_NAMES), OnReload.AT_ONCE] = ()
    monitoring: Annotated[OpenAddress | None, OnReload.AT_ONCE] = None

    @property
    def has_ui(self) -> bool:
        """Returns whether the web UI, and so its previews, are served."""
        return self.listen is not None or self.remote is not None


class OutboxConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of each sink's outbox. Beyond them, the oldest records are discarded.

    Attributes:
        records: Maximum number of records.
        megabytes: Maximum size in MB.
    """

    records: Annotated[int, _integer_range(1, 10**9, "a whole number of records, 1 or more")] = (
        100_000
    )
    megabytes: Annotated[
        int, _integer_range(1, 10**6, "a whole number of megabytes, 1 or more")
    ] = 64


class ResultsConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A file for all results.

    Attributes:
        out: Append every record to this JSON Lines file, as ``run --out`` does.
        max_size: Rotate the file before it exceeds this size, such as ``"100MB"``. Default: never.
        max_age: Rotate the file once its first record is this old, such as ``"1d"``. Default:
            never.
        backups: Number of rotated files to retain; older ones are deleted with their images.
            Default: all.
    """

    out: Annotated[Annotated[str, _text("a file's path")] | None, OnReload.AT_ONCE] = None
    max_size: Annotated[Annotated[str, _text(SIZE_FORM, 100)] | None, OnReload.AT_ONCE] = None
    max_age: Annotated[Duration | None, OnReload.AT_ONCE] = None
    backups: Annotated[
        Annotated[int, _integer_range(0, 10**6, "a whole number of files, 0 or more")] | None,
        OnReload.AT_ONCE,
    ] = None


class SignalConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A value from outside the video, which applications read with ``camera.signal(NAME)``.

    Attributes:
        mqtt: The MQTT broker, ``"mqtt://[USER:PASSWORD@]HOST[:PORT]"`` or ``"mqtts://..."``.
        topic: The topic whose latest message is the value, without wildcards.
        mqtt_ca: PEM file of the CA that signed the certificate of an ``mqtts://`` broker. Default:
            the system's CAs.
    """

    mqtt: Annotated[BrokerUrl, OnReload.AT_ONCE]
    topic: Annotated[
        str, _text("a topic without + and #", 1000, r"^[^+#\x00]+\Z"), OnReload.AT_ONCE
    ]
    mqtt_ca: Annotated[PemFile | None, OnReload.AT_ONCE] = None


class CameraConfig(msgspec.Struct, frozen=True, kw_only=True):
    """One camera.

    Attributes:
        uri: The source, such as ``"rtsp://host/stream"``. It may contain credentials.
        substream: The same camera's low-resolution stream. Motion is detected there, and ``uri`` is
            recorded, but decoded only where detail is needed. A ``ring:`` is analysed alone.
        idle: Without a ``substream``: what is decoded while nothing moves. ``"keyframes"`` costs
            less than ``"all"``, but can miss a brief visit.
        queue: Frames that may wait for each model. 1 keeps only the latest.
        slots: Above 4, the minimum number of frames in the camera's shared-memory ring.
        frames: How far its frames may be offloaded, and its recordings viewed: ``"node"``,
            ``"site"`` or ``"cluster"``.
        keep: Retention period of its video and model outputs in ``[history]``, such as ``"7d"``.
            Default: no recording.
        place: Its location. It groups cameras in the web UI, in a rule's cooldown, and in an
            application's ``where`` query.
        title: Its display name in the web UI, such as ``"Front door"``. Default: its name.
        nodes: The nodes of the cluster that share this RTSP, HTTP or client camera, such as
            ``["attic", "garage"]``. One of them runs it at a time. Default: this node runs it.
        results: Retention period of its results. Default: ``results`` under ``[history]``.
        onvif_id: Its identity in ONVIF discovery, which ``edgesdk init`` writes. The node reports
            the camera's new address if it is unreachable, or if another camera has the old one.
        search: Index its recorded events, so that a description finds them. Default: ``search``
            under ``[history]``.
    """

    uri: Annotated[
        str, _text('a source, such as "rtsp://host/stream" or "video.mp4"', 8192), OnReload.REOPENS
    ]
    queue: Annotated[
        int,
        _integer_range(1, 1024, "a whole number of frames, 1 (only the latest) to 1024"),
        OnReload.NEXT_FRAME,
    ] = 1
    slots: Annotated[
        int, _integer_range(2, 256, "a whole number of ring slots, 2 to 256"), OnReload.REOPENS
    ] = 4
    frames: Annotated[
        Literal["node", "site", "cluster"], Meta(description=_FRAMES), OnReload.NEXT_FRAME
    ] = "cluster"
    keep: Annotated[Duration | None, OnReload.RETENTION] = None
    place: Annotated[
        str, msgspec.Meta(max_length=200, description="a place's name"), OnReload.AT_ONCE
    ] = ""
    title: Annotated[
        str,
        Meta(max_length=MAX_TITLE_LENGTH, description="text of up to 100 characters"),
        OnReload.AT_ONCE,
    ] = ""
    substream: Annotated[
        Annotated[str, _text('a source, such as "rtsp://host/stream2"', 8192)] | None,
        OnReload.REOPENS,
    ] = None
    idle: Annotated[
        Literal["all", "keyframes"], Meta(description='"all" or "keyframes"'), OnReload.REOPENS
    ] = "all"
    nodes: Annotated[
        tuple[Name, ...], Meta(max_length=256, description=_NODE_NAMES), OnReload.AT_ONCE
    ] = ()
    results: Annotated[Duration | None, OnReload.RETENTION] = None
    onvif_id: Annotated[
        str, Meta(max_length=200, description="text of up to 200 characters"), OnReload.REOPENS
    ] = ""
    search: Annotated[Flag | None, OnReload.AT_ONCE] = None
    signals: Annotated[dict[Name, SignalConfig], OnReload.AT_ONCE] = {}


class HistoryConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Recordings and stored results. Without this table, nothing is stored.

    Attributes:
        path: The history folder.
        results: Retention period of results. Default: one year. One under an hour is ignored.
        free: A percentage or a size, such as ``"50GB"``. While less disk space is free, this node's
            oldest video is deleted. Default: 5 %, and at most 5 GB.
        search: Index the recorded events of all cameras, so that a description finds them.
    """

    path: Folder
    results: Annotated[Duration | None, OnReload.RETENTION] = None
    free: Annotated[Annotated[str, _text(SPACE_FORM, 100)] | None, OnReload.RETENTION] = None
    search: Annotated[Flag, OnReload.AT_ONCE] = False


class ApplicationConfig(msgspec.Struct, frozen=True, kw_only=True):
    """One application. Keys that are left out keep the values in the application's code.

    Attributes:
        app: ``"FILE.py:NAME"`` or ``"package.module:NAME"``.
        cameras: Names of the cameras that it runs on. Default: all.
        where: Instead of ``cameras``: an SQL condition on the cameras, or a SELECT that names
            them. An agent runs it every 30 s.
        params: Values for the keyword parameters of the application's function, such as
            ``{ classes = ["person"] }``.
        deadline: Time from capture to result, such as ``"500ms"``.
        weight: Its share of the accelerators under overload, relative to other applications.
        exact: Offload raw frames only, and only to peers with the same variant and runtime.
        fps: Frames per second to analyse.
        keyframes: With ``fps``: sample keyframes where they are frequent enough, to save decoding.
        accuracy: Below 1, allows graceful degradation down to this share of full accuracy.
        isolation: Where its own code runs: ``"process"`` (a supervised worker) or ``"thread"``
            (the agent). Default: ``"process"`` if it arrived over the network, else ``"thread"``.
            Either way it can read the node's keys and camera passwords.
        memory: With process isolation: the memory limit of its worker and all of the worker's
            children, such as ``"500MB"``. Default: 2 GB, or half of the RAM if that is less.
        timeout: With process isolation: the time limit of one operator call. Default: 10 s, or
            three times the deadline if that is more.
        start_timeout: With process isolation: the time limit for importing its file, and for an
            operator's constructor and first call. Default: 60 s, or ``timeout`` if that is more.
        models: Model names by requirement, in place of the node's own choices. They apply to all
            of its applications. ``edgesdk manage`` sets this for the machines that it starts.
    """

    app: Annotated[
        str,
        Meta(
            pattern=r"^[^:]+:[A-Za-z_][A-Za-z0-9_.]*\Z",
            max_length=4096,
            description='"FILE.py:NAME" or "package.module:NAME"',
        ),
        OnReload.RECOMPILES,
    ]
    cameras: Annotated[
        tuple[Name, ...] | None,
        Meta(description=_CAMERAS),
        OnReload.STARTS_OR_STOPS,
    ] = None
    where: Annotated[
        Annotated[str, msgspec.Meta(max_length=10_000, description="a SELECT")] | None,
        OnReload.STARTS_OR_STOPS,
    ] = None
    deadline: Annotated[Duration | None, OnReload.NEXT_FRAME] = None
    weight: Annotated[
        Annotated[float, Meta(gt=0, le=1_000_000, description="a number above 0, such as 1.0")]
        | None,
        OnReload.NEXT_FRAME,
    ] = None
    exact: Annotated[Flag | None, OnReload.NEXT_FRAME] = None
    fps: Annotated[
        Annotated[
            float, Meta(gt=0, le=1000, description="frames per second, above 0 and up to 1000")
        ]
        | None,
        OnReload.RECOMPILES,
    ] = None
    accuracy: Annotated[
        Annotated[float, Meta(gt=0, le=1, description="a share above 0, such as 0.8")] | None,
        OnReload.RECOMPILES,
    ] = None
    keyframes: Annotated[Flag, OnReload.RECOMPILES] = False
    isolation: Annotated[
        Annotated[Literal["process", "thread"], Meta(description='"process" or "thread"')] | None,
        OnReload.RECOMPILES,
    ] = None
    memory: Annotated[Annotated[str, _text(SIZE_FORM, 100)] | None, OnReload.NEW_WORKER] = None
    timeout: Annotated[Duration | None, OnReload.NEW_WORKER] = None
    start_timeout: Annotated[Duration | None, OnReload.NEW_WORKER] = None
    models: Annotated[
        dict[str, str] | None,
        Meta(description='a table, such as { "detect" = "yolox-s" }; a list goes in params.model'),
        OnReload.RECOMPILES,
    ] = None
    params: Annotated[
        dict[str, Any] | None,
        Meta(description='a table, such as { classes = ["person"] }'),
        OnReload.RECOMPILES,
    ] = None


_JPEG_QUALITY_FORM = "a JPEG quality of 50 to 95, as a whole number without quotes or %"


class ClusterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """This node's membership in a cluster.

    Attributes:
        bundle: Path of the node's bundle, from ``edgesdk cluster add``.
        listen: IPv4 address and TCP port for all traffic between nodes.
        data: Ignored, and can be left out.
        seeds: ``HOST:PORT`` of peers to connect to first, where multicast does not reach.
        site: The node's location label. A camera with ``frames = "site"`` sends frames only to
            nodes with the same label.
        discovery: Find peers by multicast DNS.
        client_rate: The requests per second that this node accepts from each client of the C
            library.
        authority: Folder of the cluster's certificate authority, if this node holds it. The node
            then renews certificates, and sends edits of shared cameras to the others.
        min_jpeg_quality: The lowest JPEG quality of the frames that this node offloads over a weak
            link, 50 to 95. With 95, it drops frames instead of lowering their quality.
        edits_from: The node whose web UI may edit the lines, zones, ignored areas, classes and
            score of this node's own cameras. ``edgesdk join`` writes its inviter. Default: none.
        optional: This node may come and go, as a laptop or a PC that is off at night does. Its
            absence then raises no alarm, even if it has cameras, unless a shared one lists it.
    """

    bundle: Annotated[str, _text("a node bundle's path")]
    listen: MemberAddress = "0.0.0.0:7440"  # protected by mutual TLS
    data: MemberAddress | None = None
    seeds: tuple[MemberAddress, ...] = ()
    site: Annotated[
        str, Meta(max_length=64, description="a site's name, 64 characters at most")
    ] = ""
    discovery: Flag = True
    client_rate: Annotated[int, _integer_range(1, 100_000, "1 to 100000 requests per second")] = 100
    authority: Folder | None = None
    min_jpeg_quality: Annotated[int, _integer_range(50, 95, _JPEG_QUALITY_FORM)] = 50
    edits_from: Annotated[Name | None, OnReload.AT_ONCE] = None
    optional: Annotated[Flag, OnReload.AT_ONCE] = False


FRIGATE_USER = 1000
MAX_USER_ID = 2**32 - 2


class ServeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The detector pool: detection for NVRs and other programs.

    Attributes:
        frigate: ZeroMQ endpoints for Frigate, such as ``["tcp://127.0.0.1:5555"]`` or
            ``["ipc:///folder/file"]``.
        frigate_users: The user ids that may connect to an ``ipc://`` socket, besides root and the
            owner of its folder. From version 0.19, Frigate runs as 1000 or its ``PUID``.
        http: ``HOST:PORT`` for CodeProject.AI clients. This protocol has no authentication.
        model: The model for HTTP clients that name none.
        mqtt: As in ``[home_assistant]``, which takes precedence. On a node with cameras, ``mqtt``
            and ``mqtt_ca`` alone start no pool.
        mqtt_ca: As in ``[home_assistant]``.
        authority: As in ``[cluster]``, which takes precedence.
        tiles: Split large images of HTTP clients into tiles.
        answer_limit: Time after which Frigate gets an empty response; by default ``"185ms"``. Set
            it about 15 ms below Frigate's ``request_timeout_ms``.
    """

    frigate: tuple[FrigateAddress, ...] = ()
    http: MemberAddress | None = None
    model: Annotated[str, _text("one model's name", 256)] = "detect, has class person"
    mqtt: Annotated[BrokerUrl | None, OnReload.AT_ONCE] = None
    mqtt_ca: Annotated[PemFile | None, OnReload.AT_ONCE] = None
    authority: Folder | None = None
    tiles: Flag = False
    answer_limit: Duration | None = None
    frigate_users: Annotated[
        tuple[Annotated[int, Meta(ge=0, le=MAX_USER_ID, description="a numeric user id")], ...],
        Meta(max_length=16, description="a list of user ids, such as [1000]"),
    ] = (FRIGATE_USER,)

    @property
    def is_only_mqtt(self) -> bool:
        """Returns whether it names a broker, and sets nothing for a pool."""
        return self.mqtt is not None and self == ServeConfig(mqtt=self.mqtt, mqtt_ca=self.mqtt_ca)


class HomeAssistantConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Publishes the node's status, counts and events to Home Assistant by MQTT discovery.

    Attributes:
        mqtt: The MQTT broker of Home Assistant, ``"mqtt://[USER:PASSWORD@]HOST[:PORT]"`` or
            ``"mqtts://..."``.
        mqtt_ca: PEM file of the CA that signed the certificate of an ``mqtts://`` broker. Default:
            the system's CAs.
        images: Publish the frame of each camera's latest event, unless its ``frames`` setting
            restricts it.
    """

    mqtt: Annotated[BrokerUrl, OnReload.AT_ONCE]
    mqtt_ca: Annotated[PemFile | None, OnReload.AT_ONCE] = None
    images: Annotated[Flag, OnReload.AT_ONCE] = False


class NotificationConfig(msgspec.Struct, frozen=True, kw_only=True):
    """One rule for notifications. Without ``zones``, ``lines``, ``events``, ``directions`` and
    ``faster_than``, it reports each object that appears.

    Attributes:
        url: An Apprise URL, such as ``"ntfys://ntfy.example.org/topic"``, or an ``http(s)`` URL
            that receives JSON.
        cameras: Names of its cameras. Default: all.
        classes: Report only objects of these classes. Default: all.
        zones: Report objects that enter these zones.
        lines: Report objects that cross these lines.
        directions: Report crossings only in these directions: ``"in"``, ``"out"``.
        hours: Report only in these local hours, such as ``"22:00-06:00"``. Default: always.
        after: How long an object must be tracked first, by default 1 s, or a problem must last, by
            default 30 s.
        cooldown: After a notification, report nothing else of that camera for this long.
        image: Attach the event's frame, unless the camera's ``frames`` setting restricts it.
        problems: Report cameras and applications that fail and recover, instead of objects.
        cooldown_per: With ``"place"``, the cooldown covers all cameras with the same ``place``,
            also on other nodes.
        place: Report the occupancy of this ``[places.NAME]``, instead of objects.
        above: With ``place``: report when its occupancy exceeds this number.
        faster_than: Report only crossings above this speed, such as ``"50 km/h"``, ``"30 mph"`` or
            ``"14 m/s"``. The lines need a ``ground``.
        longer_than: With ``zones``: report an object once it has stayed inside for this long,
            instead of when it enters.
        events: Report each event of these outputs of an application. ``classes`` then names their
            labels.
        attributes: Report only objects and events with these attributes, such as
            ``{ colour = "red" }``. A list has alternatives: ``{ colour = ["red", "orange"] }``.
        app: Report only what the application of this name outputs. Default: all applications.
    """

    url: Annotated[str, OnReload.AT_ONCE]
    cameras: Annotated[tuple[Name, ...] | None, Meta(description=_CAMERAS), OnReload.AT_ONCE] = None
    classes: Annotated[_Names, OnReload.AT_ONCE] = ()
    zones: Annotated[_Names, OnReload.AT_ONCE] = ()
    lines: Annotated[_Names, OnReload.AT_ONCE] = ()
    directions: Annotated[
        tuple[Literal["in", "out"], ...], Meta(description='["in"] or ["out"]'), OnReload.AT_ONCE
    ] = ()
    hours: Annotated[Annotated[str, _text(HOURS_FORM, 100)] | None, OnReload.AT_ONCE] = None
    after: Annotated[Delay | None, OnReload.AT_ONCE] = None
    cooldown: Annotated[Delay | None, OnReload.AT_ONCE] = None
    image: Annotated[Flag, OnReload.AT_ONCE] = True
    problems: Annotated[Flag, OnReload.AT_ONCE] = False
    cooldown_per: Annotated[
        Literal["camera", "place"], Meta(description='"camera" or "place"'), OnReload.AT_ONCE
    ] = "camera"
    place: Annotated[PlaceName | None, OnReload.AT_ONCE] = None
    above: Annotated[Occupancy | None, OnReload.AT_ONCE] = None
    faster_than: Annotated[Annotated[str, _text(SPEED_FORM, 100)] | None, OnReload.AT_ONCE] = None
    longer_than: Annotated[Duration | None, OnReload.AT_ONCE] = None
    events: Annotated[_Names, OnReload.AT_ONCE] = ()
    attributes: Annotated[_Attributes, OnReload.AT_ONCE] = {}
    app: Annotated[_ApplicationName | None, OnReload.AT_ONCE] = None

    @property
    def has_threshold(self) -> bool:
        """Returns whether the rule is about a speed or a stay."""
        return self.faster_than is not None or self.longer_than is not None

    def covers(self, camera: str) -> bool:
        """Returns whether the rule applies to *camera*."""
        return self.place is None and (self.cameras is None or camera in self.cameras)


class DoorConfig(msgspec.Struct, frozen=True, kw_only=True):
    """One door of a place.

    Attributes:
        camera: The camera's name. It may be another node's.
        line: The name of one of its lines.
        inward: The line's direction that leads into the place: ``"in"`` or ``"out"``.
        node: The camera's node, if several nodes have a camera of that name.
    """

    camera: Name
    line: Annotated[str, _text("a line's name", 200)]
    inward: Annotated[Literal["in", "out"], Meta(description='"in" or "out"')] = "in"
    node: Name | None = None


class PlaceZoneConfig(msgspec.Struct, frozen=True, kw_only=True):
    """One zone of a place.

    Attributes:
        camera: The camera's name. It may be another node's.
        zone: The name of one of its zones.
        area: Any name. Zones with the same area give their maximum, and areas add up. Default: the
            zone is an area of its own.
        node: The camera's node, if several nodes have a camera of that name.
    """

    camera: Name
    zone: Annotated[str, _text("a zone's name", 200)]
    area: Annotated[str, _text("a name", 200)] | None = None
    node: Name | None = None


class PlaceConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A place whose occupancy this node estimates, from either its ``doors`` or its ``zones``.

    Attributes:
        reset: With doors: the local time at which the occupancy is set to 0 each day, or ``"off"``.
        classes: With doors: count only objects of these classes. Default: all.
    """

    doors: Annotated[tuple[DoorConfig, ...], Meta(max_length=64), OnReload.AT_ONCE] = ()
    zones: Annotated[tuple[PlaceZoneConfig, ...], Meta(max_length=64), OnReload.AT_ONCE] = ()
    reset: Annotated[str, _RESET_TIME, OnReload.AT_ONCE] = "04:00"
    classes: Annotated[_Names, OnReload.AT_ONCE] = ()


class EmulatedModel(msgspec.Struct, frozen=True, kw_only=True):
    """Service times of one model. A batch of b takes base * (overlap + (1 - overlap) * b).

    Attributes:
        base: Time for one item.
        overlap: The share of ``base`` that a batch pays only once.
        load: Time to load the model.
    """

    base: Duration
    overlap: Annotated[float, Meta(ge=0, lt=1, description="a number in [0, 1)")] = 0.0
    load: Duration | None = None


class EmulatedConfig(msgspec.Struct, frozen=True, kw_only=True):
    """An emulated accelerator. Results are real, and delayed to the stated service times.

    Attributes:
        name: The device's name in results.
        residents: Number of models that it can hold.
    """

    name: Name
    residents: Annotated[int, _integer_range(1, 64, "a whole number of models, 1 to 64")] = 8
    models: dict[str, EmulatedModel] = {}


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """A whole configuration file. An empty one is valid and means the defaults.

    Attributes:
        schema: The format version.
    """

    schema: Annotated[Literal[1], Meta(description="1, the version this edgesdk reads")] = 1
    node: NodeConfig = NodeConfig()
    web: WebConfig = WebConfig()
    outbox: OutboxConfig = OutboxConfig()
    results: ResultsConfig = ResultsConfig()
    cameras: Annotated[dict[Name, CameraConfig], OnReload.STARTS_OR_STOPS] = {}
    apps: Annotated[dict[Name, ApplicationConfig], OnReload.STARTS_OR_STOPS] = {}
    cluster: ClusterConfig | None = None
    serve: ServeConfig | None = None
    history: HistoryConfig | None = None
    emulated: EmulatedConfig | None = None
    home_assistant: Annotated[HomeAssistantConfig | None, OnReload.AT_ONCE] = None
    notifications: Annotated[dict[Name, NotificationConfig], OnReload.AT_ONCE] = {}
    places: Annotated[dict[PlaceName, PlaceConfig], OnReload.AT_ONCE] = {}

    @property
    def searches_all(self) -> bool:
        """Returns whether a camera without its own ``search`` is indexed."""
        return self.history is not None and self.history.search

    def stays_on_node(self, camera: str) -> bool:
        """Returns whether *camera* is configured with ``frames = "node"``."""
        return camera in self.cameras and self.cameras[camera].frames == "node"

    def is_searched(self, camera: CameraConfig) -> bool:
        """Returns whether the events of *camera* are indexed."""
        return self.searches_all if camera.search is None else camera.search

    @property
    def effective_authority(self) -> str | None:
        """Returns the folder of the certificate authority, from ``[cluster]`` or ``[serve]``."""
        if self.cluster is not None and self.cluster.authority is not None:
            return self.cluster.authority
        return None if self.serve is None else self.serve.authority

    @property
    def effective_home_assistant(self) -> HomeAssistantConfig | None:
        """Returns ``[home_assistant]``, or else its equivalent of the broker in ``[serve]``."""
        if self.home_assistant is None and self.serve is not None and self.serve.mqtt is not None:
            return HomeAssistantConfig(mqtt=self.serve.mqtt, mqtt_ca=self.serve.mqtt_ca)
        return self.home_assistant
