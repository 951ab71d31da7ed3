"""The ``[mixing]`` table: how replicas are synchronised."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Discriminator, Field, Tag, field_validator, model_validator

from shoal.job.tables.base import AUTO, StrategyTable
from shoal.utils.units import ByteCount, WrongValueError


class _Mixing(StrategyTable):
    topology: str | dict[str, Any] | None = Field(
        default=None,
        examples=["one-peer-exponential"],
        description="Communication graph, for gossip and other algorithms that need one: a name from `shoal list"
        " topology`, or a table with a name and options.",
    )

    @field_validator("topology", mode="before")
    @classmethod
    def _topology_is_named(cls, raw: Any) -> Any:
        name = raw.get("name") if isinstance(raw, dict) else raw
        if raw is not None and not isinstance(name, str):
            raise WrongValueError("names no topology", 'write topology = "ring", or { name = "base-k-plus-1", k = 2 }')
        return raw


class Group(_Mixing):
    """Parameters with their own synchronisation algorithm and options."""

    parameters: Annotated[str, Field(min_length=1)] | Annotated[list[str], Field(min_length=1)]

    @property
    def patterns(self) -> list[str]:
        return [self.parameters] if isinstance(self.parameters, str) else self.parameters

    @model_validator(mode="after")
    def _is_one_mixing(self) -> Group:
        if self.name == AUTO:
            raise WrongValueError('a group cannot use "auto"', "write one of `shoal list mixing`", key="name")
        for key in {"bucket", "group", "policy"} & self.extra.keys():
            raise WrongValueError("this key applies to all parameters", "move it to [mixing]", key=key)
        return self


USUAL_BUCKET = 4 * 1024**2
_Size = Annotated[ByteCount, Field(gt=0)]


def _kind_of_bucket(raw: Any) -> str:
    if isinstance(raw, list):
        return "sizes"
    return AUTO if raw == AUTO else "size"


class Mix(_Mixing):
    """The synchronisation algorithm: all-reduce, gossip, DiLoCo, … Its options go in the same table."""

    name: str = Field(
        default="all-reduce",
        min_length=1,
        examples=["all-reduce"],
        description="The algorithm: one of `shoal list mixing`. To let Shoal choose, set mixing.policy instead;"
        ' "auto" is short for the policy "fastest".',
    )
    bucket: (
        Annotated[_Size, Tag("size")]
        | Annotated[list[_Size], Field(min_length=1), Tag("sizes")]
        | Annotated[Literal["auto"], Tag("auto")]
    ) = Field(
        default=USUAL_BUCKET,
        discriminator=Discriminator(_kind_of_bucket),
        description="Bucket size: bytes of parameters that are synchronised together. Lower it if communication starts"
        " too late to overlap with the backward pass; raise it if latency dominates. A list gives the size of each"
        ' bucket in the order in which they start, and its last entry repeats. "auto" uses the list that is predicted'
        " to be fastest.",
    )
    group: list[Group] | None = Field(
        default=None,
        min_length=1,
        examples=[[{"parameters": "embed.*", "name": "all-reduce"}]],
        description="Parameter groups with their own algorithm. Each has a pattern for parameter names (* is a"
        " wildcard) or a list of them, and a name, topology and options as above. A parameter belongs to the first"
        " group that matches.",
    )
    policy: Literal["lossless", "fastest"] | None = Field(
        default=None,
        examples=["fastest"],
        description="Let Shoal choose the algorithm, codec and bucket size for each group of tensors, from the"
        ' cluster\'s links. "lossless" gives the gradients of a single process. "fastest" may also compress gradients,'
        " apply them one step late or take local steps, if that saves more time than the extra steps cost. With"
        ' plan.name = "auto", it also chooses the devices, the stages and the codecs between them. `shoal host` chooses'
        ' from measured links; "fastest" is its default for a data-parallel job.',
    )
    reason: str | None = Field(
        default=None,
        pattern=r"^[^\x00-\x1f\x7f-\x9f]*$",
        examples=["exact gradients (all-reduce): there is one worker"],
        description="Written into a run's job: what the policy chose, and why. With it, the choice is not made again.",
    )

    @model_validator(mode="before")
    @classmethod
    def _auto_is_a_policy(cls, given: Any) -> Any:
        if not isinstance(given, dict) or given.get("name") != AUTO:
            return given
        table = {key: value for key, value in given.items() if key not in ("name", "reason")}
        return table | {"policy": table.get("policy") or "fastest"}

    @model_validator(mode="after")
    def _policy_chooses(self) -> Mix:
        if not self.undecided:
            return self
        given = {"name": self.name != "all-reduce", "topology": self.topology, "group": self.group}
        keys = [*(key for key, value in given.items() if value), *self.extra]
        if keys:
            hint = 'leave it out, or write an algorithm in mixing.name, instead of a policy or "auto"'
            raise WrongValueError("mixing.policy chooses this", hint, key=keys[0])
        return self

    @property
    def undecided(self) -> bool:
        """Whether there is a policy that has not made its choice yet."""
        return self.policy is not None and self.reason is None

    @property
    def bucket_bytes(self) -> int | list[int]:
        """The bucket size or sizes; the default size while ``"auto"`` is unresolved."""
        return USUAL_BUCKET if self.bucket == AUTO else self.bucket
