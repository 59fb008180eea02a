"""Reads and writes the price list of cloud instances, including its date and source.

A plan file refers to an entry as ``ec2:us-west-2/c5.xlarge``. The bundled list is a dated snapshot;
``edgesdk plan --prices --refresh`` downloads a newer one.
"""

from __future__ import annotations

import importlib.resources
from typing import Annotated, Literal

import msgspec

from edgesdk.support.toml.structs import nearest, read_struct

PRICE_FORM = 'CLOUD:REGION/TYPE, such as "ec2:us-east-1/c5.xlarge"'
_GENERATED = "# Written by `edgesdk plan --prices --refresh`; prices in dollars per hour."

ShortText = Annotated[str, msgspec.Meta(min_length=1, max_length=256, description="a string")]
Capacity = Annotated[float, msgspec.Meta(ge=0, le=1e6, description="a number, 0 or more")]
Dollars = Annotated[
    float, msgspec.Meta(gt=0, le=1e6, description="dollars per hour, above 0, such as 0.17")
]


class PricedType(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An instance type: cores, GB (10^9 bytes), accelerators, and dollars per hour by region."""

    cpu: Capacity
    memory: Capacity
    accelerator: Capacity = 0.0
    usd_per_hour: dict[ShortText, Dollars]

    def capacity(self) -> dict[str, float]:
        """Returns the capacity by resource; accelerators only where there are some."""
        by_resource = {"cpu": self.cpu, "memory": self.memory}
        return {**by_resource, "accelerator": self.accelerator} if self.accelerator else by_resource


class PriceList(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A price list. *date* (YYYY-MM-DD) and *source* give its origin, and *types* has the instance
    types by cloud and name."""

    schema: Annotated[int, msgspec.Meta(ge=1, le=1, description="1")] = 1
    date: Annotated[
        str, msgspec.Meta(pattern=r"^\d{4}-\d\d-\d\d\Z", description='a date such as "2026-01-31"')
    ]
    source: ShortText
    types: dict[ShortText, dict[ShortText, PricedType]]

    def find(self, reference: str) -> Price:
        """Returns the entry for *reference*. Raises ValueError with the expected form."""
        cloud, colon, rest = reference.partition(":")
        region, slash, name = rest.partition("/")
        if not (colon and slash and cloud and region and name):
            raise ValueError(PRICE_FORM)

        if cloud not in self.types:
            raise ValueError(f"a cloud in the price list; {nearest(cloud, list(self.types))}")
        instance_types = self.types[cloud]
        if name not in instance_types:
            raise ValueError(
                f"an instance type in the price list; {nearest(name, list(instance_types))}"
            )

        dollars = instance_types[name].usd_per_hour.get(region)
        if dollars is None:
            regions = ", ".join(sorted(instance_types[name].usd_per_hour))
            raise ValueError(f"a region in which {name} has a price: {regions}")
        return Price(
            reference, region, dollars, instance_types[name].capacity(), self.source, self.date
        )


class Price(msgspec.Struct, frozen=True):
    """The hourly price and capacity of *reference*, and the source of the price."""

    reference: str
    region: str
    usd_per_hour: float
    capacity: dict[str, float]
    source: str
    date: str


class PricesDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``edgesdk plan --prices --json``: *types* by cloud and name."""

    schema: Literal[1] = 1
    command: Literal["plan-prices"] = "plan-prices"
    date: str
    source: str
    types: dict[str, dict[str, PricedType]]


def prices_document(prices: PriceList) -> PricesDocument:
    return PricesDocument(date=prices.date, source=prices.source, types=prices.types)


def builtin_prices() -> PriceList:
    """Reads the list that came with this edgesdk."""
    data = importlib.resources.files("edgesdk.planner") / "data" / "prices.toml"
    return read_prices(data.read_text(encoding="utf-8"), file="prices.toml")


def read_prices(text: str, *, file: str) -> PriceList:
    """Parses a TOML price list. Raises ConfigError with all errors."""
    return read_struct(text, PriceList, file=file)


def price_list_text(prices: PriceList) -> str:
    """Writes *prices* as the TOML that :func:`read_prices` reads."""
    import tomlkit

    types: dict[str, dict[str, object]] = {cloud: {} for cloud in prices.types}
    for cloud, instance_types in prices.types.items():
        for name, instance_type in instance_types.items():
            regions = tomlkit.inline_table()
            regions.update(instance_type.usd_per_hour)
            types[cloud][name] = {**instance_type.capacity(), "usd_per_hour": regions}

    document = tomlkit.parse(f"{_GENERATED}\n")
    document.update(schema=prices.schema, date=prices.date, source=prices.source, types=types)
    return tomlkit.dumps(document)
