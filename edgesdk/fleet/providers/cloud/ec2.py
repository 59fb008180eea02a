"""What is specific to EC2 in a launch: images, architectures, subnet, security groups, key pair."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from edgesdk.errors import ProviderError
from edgesdk.fleet.providers.cloud.driver import call

log = logging.getLogger(__name__)

# g4ad has AMD's GPUs, and g5g is Arm, for which the extra "cuda" installs nothing.
_NVIDIA = re.compile(r"(?!g4ad\.|g5g\.)(g|gr|p)\d")


@dataclass(frozen=True)
class Ec2Access:
    """Where instances are launched, and who can reach them. Empty means the account's default.

    security_groups: ids (``sg-...``) or names.
    """

    subnet: str = ""
    security_groups: tuple[str, ...] = ()
    key_pair: str = ""

    @classmethod
    def from_options(
        cls, subnet: str | None, groups: Sequence[str] | None, key: str | None
    ) -> Ec2Access:
        """Reads the command line's options. A group may be several, separated by commas."""
        names = (name.strip() for name in ",".join(groups or ()).split(","))
        return cls(subnet or "", tuple(filter(None, names)), key or "")


def is_arm(size: Any) -> bool:
    """Returns whether the libcloud *size* has an Arm processor."""
    return "Graviton" in str(size.extra.get("physicalProcessor", ""))


def has_nvidia_gpu(size: Any) -> bool:
    """Returns whether the libcloud *size* can run ONNX Runtime on CUDA."""
    return bool(size.extra.get("gpu") and _NVIDIA.match(str(size.id)))


def find_images(driver: Any, references: str) -> list[Any]:
    """Returns the images for *references*, which are ids or names separated by commas. Raises
    ProviderError."""
    return [_find_image(driver, part.strip()) for part in references.split(",")]


def _find_image(driver: Any, reference: str) -> Any:
    query: dict[str, Any] = {}
    if _is_ec2(driver):  # its complete list has over 100,000 public images
        is_id = re.fullmatch(r"[a-z]mi-\w+", reference)
        query = {"ex_image_ids": [reference]} if is_id else {"ex_filters": {"name": reference}}
    images = call(f"--image {reference}", lambda: driver.list_images(**query))
    matching = [image for image in images if reference in (str(image.id), str(image.name))]
    if len(matching) > 1:  # anybody can publish an image under any name
        raise ProviderError(
            f"cloud: {len(matching)} images are named {reference!r}; give the id of one"
        )
    if not matching:
        raise ProviderError(f"cloud: no image {reference!r}; check its id, which differs by region")
    return matching[0]


def launch_options(driver: Any, access: Ec2Access) -> dict[str, Any]:
    """Checks *access* against the account, and returns the arguments for ``create_node``.

    Raises ProviderError.
    """
    if not _is_ec2(driver):
        if access != Ec2Access():
            raise ProviderError(
                "cloud: --subnet, --security-group and --key-pair need --driver ec2"
            )
        return {}

    # Otherwise an instance that powers off is only stopped, and its disk is still billed.
    options: dict[str, Any] = {"ex_terminate_on_shutdown": True}
    if access.key_pair:
        key_names = [pair.name for pair in call("list_key_pairs", driver.list_key_pairs)]
        if access.key_pair not in key_names:
            names = ", ".join(key_names[:12]) or "none"
            raise ProviderError(f"cloud: no key pair {access.key_pair!r}; this region has: {names}")
        options["ex_keyname"] = access.key_pair

    vpc_filter = {}
    if access.subnet:
        action = f"--subnet {access.subnet}"
        subnet = call(action, lambda: driver.ex_list_subnets(subnet_ids=[access.subnet])[0])
        options["ex_subnet"] = subnet
        vpc_filter = {"vpc-id": subnet.extra["vpc_id"]}

    groups = [_find_group(driver, group, vpc_filter) for group in access.security_groups]
    if not groups:
        log.warning(
            "without --security-group, instances are in the default group, which usually does not "
            "admit the manager on port 7440"
        )
    elif access.subnet:
        options["ex_security_group_ids"] = [group.id for group in groups]
    else:  # libcloud accepts ids only with a subnet
        options["ex_security_groups"] = [group.name for group in groups]
    return options


def _find_group(driver: Any, group: str, vpc_filter: dict[str, str]) -> Any:
    filters = {"group-id" if group.startswith("sg-") else "group-name": group, **vpc_filter}
    matching = call(
        f"--security-group {group}", lambda: driver.ex_get_security_groups(filters=filters)
    )
    if not matching:
        where = f"the subnet's VPC, {vpc_filter['vpc-id']}" if vpc_filter else "this region"
        raise ProviderError(f"cloud: no security group {group!r} in {where}; check its id or name")
    return matching[0]


def _is_ec2(driver: Any) -> bool:
    from libcloud.compute.drivers.ec2 import BaseEC2NodeDriver

    return isinstance(driver, BaseEC2NodeDriver)
