"""Lists the former paths of moved public modules. Paths are below ``edgesdk``.

Never remove an entry. When a module moves again, change the value of its entry and add another.
"""

PUBLIC_PATHS = frozenset(
    {"assembly", "deprecated", "host", "host.unit", "models.verify", "profiling"}
    | {"graph", "runtime.model_manager", "schemas", "toml", "web"}
)
"""Former paths that a release's manual or ``__all__`` made public. They give no warning."""

MOVED_MODULES: dict[str, str | tuple[str, ...]] = {
    # Public modules, and those that define public names.
    "assembly": "node",
    "assembly.check": "node.check",
    "assembly.node": "node.running",
    "deprecated": "support.deprecated",
    "graph": ("runtime.loader",),
    "graph.application": ("runtime.loader", "graph.source_files"),
    "host": "node.host",
    "host.unit": "node.host.unit",
    "models.verify": "models.validation.verify",
    "profiling": "fleet.profiling",
    "profiling.profile": "fleet.profiling.profile",
    "profiling.profiler": "fleet.profiling.profiler",
    "records": "support.records",
    "runtime.model_manager": "runtime.models.manager",
    "schemas": "cli.schemas",
    "snapshot": "support.snapshot",
    "toml": "support.toml",
    "web": "node.web",
    # Helpers for custom operators, whose stored ids contain the former path.
    "durations": "support.durations",
    "files": "support.files",
    "identity": "graph.identity",
    "identity.directory": "graph.identity.directory",
    "identity.similarity": "graph.identity.similarity",
    "identity.travel": "graph.identity.travel",
    "log": "support.log",
    "redaction": "support.redaction",
    "web.drawing": "node.web.drawing",
    # Internal modules that programs outside this tree are known to import.
    "cluster.pki_authority": "cluster.pki.authority",
    "integrations.frigate_models": "integrations.frigate.models",
    "portal": "fleet.portal",
    "portal.onvif": ("fleet.portal.cameras.onvif", "capture.onvif_discovery"),
    "provision": ("fleet.control", "fleet.providers"),
    "provision.cloud": "fleet.providers.cloud.provider",
}
"""A text is the new path of a module that moved whole. A tuple lists the modules that took over its
names; the module itself may still exist."""
