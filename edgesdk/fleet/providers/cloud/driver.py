"""Opens libcloud's compute drivers, and refuses those that cannot launch a node."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Mapping
from typing import Any, TypeVar
from urllib.parse import urlsplit

from edgesdk.errors import ProviderError

T = TypeVar("T")

_USE_KUBERNETES = "use the cloud's managed Kubernetes with --provider kubernetes"
_EXPIRED_CREDENTIAL_CODES = ("ExpiredToken", "RequestExpired")
# The environment variables with the key, the secret and the session token.
_OWN_VARIABLES = ("EDGESDK_CLOUD_KEY", "EDGESDK_CLOUD_SECRET", "EDGESDK_CLOUD_TOKEN")
_AWS_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")


def call(action: str, function: Callable[[], T]) -> T:
    """Returns the result of *function*, a call of a driver. Raises ProviderError for any error,
    because drivers pass on whatever their API and the network raise."""
    try:
        return function()
    except Exception as error:
        is_expired = any(code in str(error) for code in _EXPIRED_CREDENTIAL_CODES)
        remedy = "; restart the manager with new credentials" if is_expired else ""
        raise ProviderError(f"cloud: {action}: {str(error) or 'refused'}{remedy}") from error


def driver_from_environment(name: str, region: str | None) -> Any:
    """Opens the driver with the ``EDGESDK_CLOUD_*`` credentials. Raises ProviderError.

    EC2 falls back to AWS's own variables, and honours ``AWS_ENDPOINT_URL``.
    """
    is_ec2 = name.lower() == "ec2"
    uses_aws_variables = is_ec2 and not os.environ.get("EDGESDK_CLOUD_KEY")
    variables = _AWS_VARIABLES if uses_aws_variables else _OWN_VARIABLES
    key, secret, token = (os.environ.get(variable, "") for variable in variables)
    endpoint = os.environ.get("AWS_ENDPOINT_URL_EC2") or os.environ.get("AWS_ENDPOINT_URL", "")
    return open_driver(name, key, secret, region, token=token, endpoint=endpoint if is_ec2 else "")


def open_driver(
    name: str, key: str, secret: str, region: str | None, *, token: str = "", endpoint: str = ""
) -> Any:
    """Opens libcloud's compute driver of this name. Raises ProviderError.

    token: the session token of temporary EC2 credentials.
    endpoint: the API's URL, if it is not the region's public one.
    """
    driver_class = usable_driver(name)
    if not key:
        raise ProviderError("cloud: set EDGESDK_CLOUD_KEY (and _SECRET) to the cloud credentials")

    def create_driver() -> Any:
        options: dict[str, Any] = {} if region is None else {"region": region}
        if name.lower() == "ec2":
            # For its oldest regions, libcloud defaults to the deprecated version 2.
            options |= {"token": token or None, "signature_version": "4"}
        if endpoint:
            url = urlsplit(endpoint)
            if url.scheme not in ("http", "https") or not url.hostname:
                raise ValueError(f"the endpoint {endpoint!r} is not an http(s):// URL")
            options |= {"host": url.hostname, "port": url.port, "secure": url.scheme == "https"}
        return driver_class(key, secret, **options) if secret else driver_class(key, **options)

    return call(f"driver {name}", create_driver)


def usable_driver(name: str) -> Any:
    """Returns the driver's class. Raises ProviderError if it could not launch a node."""
    try:
        from libcloud.compute.providers import get_driver
    except ModuleNotFoundError:
        raise ProviderError(
            "cloud: apache-libcloud is missing: pip install apache-libcloud"
        ) from None
    try:
        driver_class = get_driver(name.lower())
    except (AttributeError, ImportError) as error:
        raise ProviderError(
            f"cloud: driver {name}: {error}; use ec2, or {_USE_KUBERNETES}"
        ) from None

    user_data_argument(driver_class)  # raises if there is none
    unsupported = _required_parameters(driver_class.__init__)[3:]  # after self, key and secret
    for parameter in _required_parameters(driver_class.create_node)[1:]:  # after self
        if parameter not in ("name", "size", "image"):
            unsupported.append(parameter)
    if unsupported:
        raise ProviderError(
            f"cloud: driver {name} needs {', '.join(unsupported)}, which edgesdk cannot supply; "
            f"{_USE_KUBERNETES}"
        )
    return driver_class


def user_data_argument(driver: Any) -> str | None:
    """Returns the name of *driver*'s argument for a new machine's user data; None for libcloud's
    dummy driver, whose machines run nothing. Raises ProviderError if it accepts none: the machine
    could not become a node."""
    parameters = _parameters(driver.create_node)
    for name in ("ex_userdata", "ex_user_data"):
        if name in parameters:
            return name
    if any(p.kind is p.VAR_KEYWORD for p in parameters.values()):
        return "ex_userdata"
    if driver.type == "dummy":
        return None
    raise ProviderError(
        f"cloud: driver {driver.name} accepts no user data, which edgesdk needs to set up a node; "
        f"{_USE_KUBERNETES}"
    )


def _parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    return inspect.signature(function).parameters


def _required_parameters(function: Callable[..., Any]) -> list[str]:
    positional = (p for p in _parameters(function).values() if p.kind is p.POSITIONAL_OR_KEYWORD)
    return [p.name for p in positional if p.default is p.empty]
