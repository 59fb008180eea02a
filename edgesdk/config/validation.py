"""Checks what the types of a configuration's keys cannot express."""

from __future__ import annotations

import re
from collections.abc import Iterator

from edgesdk.config.schema import (
    MIN_RESULTS_NS,
    ClusterConfig,
    Config,
    HomeAssistantConfig,
    ResultsConfig,
    SignalConfig,
    WebConfig,
)
from edgesdk.config.time_zones import TIME_ZONE_FORM, offset_warning, rule_of
from edgesdk.errors import EdgeError, UsageError
from edgesdk.support.delegate_address import DELEGATE, parse_delegate
from edgesdk.support.durations import (
    SIZE_FORM,
    SPACE_FORM,
    format_duration,
    parse_hours,
    parse_size,
    parse_space,
)
from edgesdk.support.listen import (
    MEMBER_LISTEN_FORM,
    OPEN_LISTEN_FORM,
    parse_member_listen,
    parse_open_listen,
)
from edgesdk.support.redaction import redact_url, split_url
from edgesdk.support.speeds import SPEED_FORM, parse_speed
from edgesdk.support.toml.places import KeyPath
from edgesdk.support.toml.structs import ErrorList, dotted, nearest

_MAX_PORT = 65535
_OBJECT_KEYS = (
    "classes",
    "zones",
    "lines",
    "directions",
    "faster_than",
    "longer_than",
    "events",
    "attributes",
    "app",
)


def config_warnings(config: Config) -> Iterator[str]:
    """Yields settings that are valid, and probably not what their author meant."""
    yield from misread_settings(config)

    if config.cluster is not None and config.cluster.data is not None:
        yield (
            "[cluster] data is ignored, and can be left out: "
            "frame groups use the port of [cluster] listen"
        )

    for name, app in config.apps.items():
        for key in ("memory", "timeout", "start_timeout"):
            if getattr(app, key) is not None and app.isolation != "process":
                yield f'apps.{name}.{key} has no effect without isolation = "process"'

    for name, rule in config.notifications.items():
        if rule.after and rule.has_threshold:
            yield f"notifications.{name}.after has no effect with faster_than or longer_than"

    assistant = config.home_assistant
    if assistant and config.serve and config.serve.mqtt not in (None, assistant.mqtt):
        yield "serve.mqtt (or --mqtt) is ignored, because [home_assistant] names another broker"

    results = config.results
    if results.backups is None and (results.max_size or results.max_age):
        yield "results.backups is not set, so rotated files are never deleted"

    for name, camera in config.cameras.items():
        if re.search("[?&]frozen=", camera.uri):
            yield f"cameras.{name}.uri sends frozen= to the camera; for edgesdk, write edge.frozen="
        if re.search(r"edge\.frozen=1(&|$)", camera.uri):
            yield f"cameras.{name}.uri: edge.frozen=1 means one second; write a time such as 5m"
        if camera.search and not (camera.keep and config.history):
            yield f"cameras.{name}.search needs recordings; set keep, and add a [history] table"
        if camera.frames == "node" and len(camera.nodes) > 1:
            yield (
                f'cameras.{name} has frames = "node", so it stays on one of its nodes and has no '
                "failover; remove one of the two keys"
            )


def misread_settings(config: Config) -> Iterator[str]:
    """Yields those of the warnings that a node also lists as problems: time zone and retention."""
    if warning := offset_warning(config.node.time_zone or ""):
        yield warning

    periods = {f"cameras.{name}.keep": camera.keep for name, camera in config.cameras.items()}
    periods |= {
        f"cameras.{name}.results": camera.results for name, camera in config.cameras.items()
    }
    if config.history is not None:
        periods["history.results"] = config.history.results

    for key, period in periods.items():
        if period is not None and config.history is None:
            yield f"{key} has no effect without a [history] table: nothing is recorded"
        elif period is not None and period < MIN_RESULTS_NS:
            effect = ", which is ignored" if key.endswith(".results") else ""
            yield (
                f"{key} is {format_duration(period)}, a retention period of under an hour{effect}: "
                '"m" means minutes, not months; for six months write "183d"'
            )


def misplaced_key_hint(path: KeyPath) -> str:
    """Returns where the unknown key at *path* belongs; empty if it is no setting elsewhere."""
    key = str(path[-1])
    if key in ("min_jpeg_quality", "edits_from") or path == ("node", "optional"):
        return "it belongs in the table [cluster]"
    if key in ("limit", "above", "max", "capacity") and path[0] in ("places", "notifications"):
        return "a limit is the key above in a [notifications.NAME] with the place's name"
    if key in ("model", "models") and path[0] not in ("serve", "emulated"):
        return "a detector, or a list of them, is the key model in [apps.NAME.params]"
    if key.partition(".")[0] in ("edge", "frozen"):
        option = "frozen=5m" if key.endswith("frozen") else "OPTION=VALUE"
        return f'it belongs in the camera\'s uri, as in "rtsp://HOST/PATH?edge.{option}"'
    return ""


def check_config(config: Config, errors: ErrorList) -> None:
    """Adds the errors of *config* to *errors*."""
    if config.cluster is not None:
        _check_cluster(config.cluster, errors)
    if config.node.time_zone is not None and not rule_of(config.node.time_zone):
        errors.add_value(("node", "time_zone"), config.node.time_zone, TIME_ZONE_FORM)
    _check_web(config.web, errors)
    _check_results(config.results, errors)
    if config.home_assistant is not None:
        _check_broker(("home_assistant",), config.home_assistant, errors)
    if config.history is not None and config.history.free is not None:
        try:
            parse_space(config.history.free)
        except ValueError:
            errors.add_value(("history", "free"), config.history.free, SPACE_FORM)

    for name in config.cameras:
        _check_camera(name, config, errors)
    for name in config.apps:
        _check_application(name, config, errors)
    for name in config.notifications:
        _check_notification(name, config, errors)
        _check_thresholds(name, config, errors)
        _check_limit(name, config, errors)
    for name in config.places:
        _check_place(name, config, errors)

    for index, backend in enumerate(config.node.backends):
        if backend in config.node.backends[:index]:
            errors.add_value(("node", "backends", index), backend, "each backend once")
    for index, device in enumerate(config.node.devices):
        backend, _, address = device.partition(":")
        if backend == DELEGATE:
            try:
                parse_delegate(address)
            except ValueError as error:
                errors.add_value(("node", "devices", index), device, str(error))


def _check_cluster(cluster: ClusterConfig, errors: ErrorList) -> None:
    listen_path = ("cluster", "listen")
    if _check_port(listen_path, cluster.listen, errors):
        try:
            parse_member_listen(cluster.listen)
        except UsageError:
            errors.add_value(listen_path, cluster.listen, MEMBER_LISTEN_FORM)

    for index, seed in enumerate(cluster.seeds):
        _check_port(("cluster", "seeds", index), seed, errors)


def _check_port(path: KeyPath, address: str, errors: ErrorList) -> bool:
    """Returns whether the port of *address*, which has the form HOST:PORT, is valid."""
    _, _, port = address.rpartition(":")
    is_valid = 1 <= int(port) <= _MAX_PORT
    if not is_valid:
        errors.add_value(path, address, f"a port of 1 to {_MAX_PORT}")
    return is_valid


def _check_camera(name: str, config: Config, errors: ErrorList) -> None:
    camera = config.cameras[name]
    for key, uri in (("uri", camera.uri), ("substream", camera.substream)):
        if uri is not None and (message := _source_error(uri)):
            errors.add(("cameras", name, key), f"cameras.{name}.{key}: {message}")
    for signal, table in camera.signals.items():
        _check_broker(("cameras", name, "signals", signal), table, errors)
    if camera.nodes:
        _check_shared_camera(name, config, errors)


def _check_application(name: str, config: Config, errors: ErrorList) -> None:
    app = config.apps[name]
    if app.memory:
        try:
            parse_size(app.memory)
        except ValueError:
            errors.add_value(("apps", name, "memory"), app.memory, SIZE_FORM)
    _check_camera_names(("apps", name, "cameras"), app.cameras or (), config, errors)


def _check_camera_names(
    path: KeyPath, names: tuple[str, ...], config: Config, errors: ErrorList
) -> None:
    for index, name in enumerate(names):
        if name not in config.cameras:
            expected = f"the name of a [cameras.NAME] table; {nearest(name, config.cameras)}"
            errors.add_value((*path, index), name, expected)
        elif name in names[:index]:
            errors.add_value((*path, index), name, "each camera once")


def _check_notification(name: str, config: Config, errors: ErrorList) -> None:
    rule = config.notifications[name]
    path = ("notifications", name)
    if not re.match(r"[A-Za-z][A-Za-z0-9+.-]*://\S", rule.url):
        expected = 'a URL such as "ntfys://ntfy.example.org/topic"'
        errors.add((*path, "url"), f"notifications.{name}.url: expected {expected}")
    _check_camera_names((*path, "cameras"), rule.cameras or (), config, errors)
    try:
        parse_hours(rule.hours or "0-24")
    except ValueError as error:
        errors.add_value((*path, "hours"), rule.hours, str(error).removeprefix("expected "))

    for key in _OBJECT_KEYS:
        if rule.problems and getattr(rule, key):
            message = f"notifications.{name}.{key} selects objects, so it excludes problems = true"
            errors.add((*path, key), f"{message}; write two rules")

    if rule.cooldown_per == "place" and (rule.problems or not rule.cooldown):
        needed = 'a rule about objects with a cooldown, such as cooldown = "2m"'
        errors.add((*path, "cooldown_per"), f"notifications.{name}.cooldown_per needs {needed}")


def _check_thresholds(name: str, config: Config, errors: ErrorList) -> None:
    rule = config.notifications[name]
    path = ("notifications", name)
    if rule.events and rule.has_threshold:
        message = f"notifications.{name}.events excludes faster_than and longer_than"
        errors.add((*path, "events"), f"{message}; write two rules")
    if rule.faster_than is not None:
        try:
            parse_speed(rule.faster_than)
        except ValueError:
            errors.add_value((*path, "faster_than"), rule.faster_than, SPEED_FORM)
        if rule.zones:
            message = f"notifications.{name}.faster_than is measured at lines, so it excludes zones"
            errors.add((*path, "faster_than"), f"{message}; name lines instead, or write two rules")

    if rule.longer_than is None:
        return
    subject = f"notifications.{name}.longer_than"
    if not rule.zones:
        errors.add((*path, "longer_than"), f'{subject} needs zones, such as zones = ["queue"]')
    elif rule.lines or rule.directions:
        message = f"{subject} is measured in zones, so it excludes lines and directions"
        errors.add((*path, "longer_than"), f"{message}; write two rules")


def _check_limit(name: str, config: Config, errors: ErrorList) -> None:
    rule = config.notifications[name]
    path = ("notifications", name)
    if rule.place is None:
        if rule.above is not None:
            message = f"notifications.{name}.above needs place, the name of a [places.NAME] table"
            errors.add((*path, "above"), message)
        return

    if rule.above is None:
        errors.add(
            (*path, "place"),
            f"notifications.{name}.place needs a limit, such as above = 20; for one alarm per "
            'visitor, write cooldown_per = "place" instead',
        )
    elif rule.place not in config.places:
        expected = f"the name of a [places.NAME] table; {nearest(rule.place, config.places)}"
        errors.add_value((*path, "place"), rule.place, expected)

    for key in ("cameras", *_OBJECT_KEYS, "problems"):
        if getattr(rule, key):
            message = f"notifications.{name}.place reports an occupancy, so it excludes {key}"
            errors.add((*path, key), f"{message}; write two rules")


def _check_place(name: str, config: Config, errors: ErrorList) -> None:
    place = config.places[name]
    path = ("places", name)
    if bool(place.doors) == bool(place.zones):
        example = 'doors = [{ camera = "front", line = "entrance" }]'
        errors.add(path, f"[{dotted(path)}] needs either doors or zones, such as {example}")
    if place.zones and place.classes:
        remedy = "set classes in the applications of the zones' cameras"
        errors.add((*path, "classes"), f"{dotted(path)}.classes applies only to doors; {remedy}")

    lines = [(door.node, door.camera, door.line) for door in place.doors]
    zones = [(zone.node, zone.camera, zone.zone) for zone in place.zones]
    for key, entries in (("doors", lines), ("zones", zones)):
        for index, entry in enumerate(entries):
            if entry in entries[:index]:
                entry_path = (*path, key, index)
                errors.add(entry_path, f"{dotted(entry_path)} is listed twice; remove one")


def _check_shared_camera(name: str, config: Config, errors: ErrorList) -> None:
    from edgesdk.capture import parse_source

    camera = config.cameras[name]
    path = ("cameras", name, "nodes")
    if config.cluster is None:
        remedy = "run edgesdk invite --config FILE, or remove the key"
        errors.add(path, f"cameras.{name}.nodes needs a [cluster] table: {remedy}")
    if not _source_error(camera.uri) and not parse_source(camera.uri).is_shareable:
        reason = "other machines cannot open a local source; remove the key"
        errors.add(
            path, f"cameras.{name}.nodes needs an RTSP or HTTP camera, or a client: {reason}"
        )
    for index, node in enumerate(camera.nodes):
        if node in camera.nodes[:index]:
            errors.add_value((*path, index), node, "each node once")


def _check_web(web: WebConfig, errors: ErrorList) -> None:
    for key in ("remote", "monitoring"):
        try:
            parse_open_listen(getattr(web, key) or "0.0.0.0:0")
        except UsageError:  # noqa: PERF203
            errors.add_value(("web", key), getattr(web, key), OPEN_LISTEN_FORM)
    for key, needed in (("certificate", "remote"), ("key", "certificate"), ("behind", "remote")):
        if getattr(web, key) and not getattr(web, needed):
            errors.add(("web", key), f"web.{key} needs web.{needed}: add that, or remove it")
    if web.behind and web.certificate:
        message = "web.certificate is not used with web.behind: give the certificate to the proxy"
        errors.add(("web", "certificate"), message)


def _check_broker(
    path: KeyPath, table: HomeAssistantConfig | SignalConfig, errors: ErrorList
) -> None:
    try:
        scheme = split_url(table.mqtt).scheme
        if scheme not in ("mqtt", "mqtts"):
            raise ValueError("unsupported URL scheme")
    except ValueError as error:
        message = (
            f"{dotted(path)}.mqtt is {redact_url(table.mqtt)!r}: {error}; expected "
            "mqtt://HOST:PORT or mqtts://HOST:PORT"
        )
        errors.add((*path, "mqtt"), message)
        return
    if table.mqtt_ca is not None and scheme == "mqtt":
        message = f"{dotted(path)}.mqtt_ca needs an mqtts:// URL: change mqtt, or remove mqtt_ca"
        errors.add((*path, "mqtt_ca"), message)


def _check_results(results: ResultsConfig, errors: ErrorList) -> None:
    try:
        is_valid = results.max_size is None or parse_size(results.max_size) > 0
    except ValueError:
        is_valid = False
    if not is_valid:
        errors.add_value(("results", "max_size"), results.max_size, f"{SIZE_FORM}, above zero")

    for key in ("max_size", "max_age", "backups"):
        if results.out is None and getattr(results, key) is not None:
            errors.add(("results", key), f"results.{key} needs results.out: add that, or remove it")
    if results.backups is not None and not (results.max_size or results.max_age):
        remedy = "add one of them, or remove it"
        errors.add(("results", "backups"), f"results.backups needs max_size or max_age: {remedy}")


def _source_error(uri: str) -> str:
    """Returns why *uri* names no camera source; empty if it names one."""
    from edgesdk.capture import parse_source

    try:
        parse_source(uri)
    except EdgeError as error:
        return str(error)
    return ""
