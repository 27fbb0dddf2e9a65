"""Finds the profiles and engine releases that cannot use the cache, before any shard starts.

The leader cannot see the nodes' files or engine recipes. `akv-run` performs the checks that depend on them
when a shard starts.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from controlplane.base.request_errors import InvalidRequest
from controlplane.fleet.attach import command_problem, release_problem, starts_engine, usual_command
from controlplane.fleet.catalogue import PROCESS_ENGINE, ModelSpec, Profile
from controlplane.fleet.leader.store import DesiredEngine

# llama.cpp is the only built-in engine recipe for which akv has no connector.
_LLAMACPP = "llamacpp"


def check_profiles(model: ModelSpec) -> None:
    """Check each profile that sets `gateway`, and therefore uses the cache.

    Raises:
        InvalidRequest: A profile is known to be incompatible with the cache.
    """
    for profile in model.profiles:
        if profile.gateway and (problem := _profile_problem(profile)):
            raise InvalidRequest(f"invalid model: profile {profile.name!r}: {problem}")


def check_releases(engines: Iterable[DesiredEngine]) -> None:
    """Check that the requested engine releases can use the cache.

    Raises:
        InvalidRequest: akv's connector does not support a release.
    """
    for desired in engines:
        if problem := release_problem(desired.engine, desired.version, {}):
            raise InvalidRequest(
                f"{problem}; provision that release, or add --without-cache for models without `gateway`"
            )


def model_warnings(model: ModelSpec, engines: Sequence[DesiredEngine]) -> list[str]:
    """Return a warning for each reason why a valid model might be unable to use the cache with `engines`."""
    return [
        f"model {model.name}, profile {profile.name}: {warning}"
        for profile in model.profiles
        if profile.gateway
        for warning in (*_command_warnings(profile), *_release_warnings(profile, engines))
    ]


def engine_warnings(engines: Sequence[DesiredEngine], models: Iterable[ModelSpec]) -> list[str]:
    """Return a warning for each release in `engines` that cannot use the cache, listing affected models."""
    profiles = [(model.name, profile) for model in models for profile in model.profiles if profile.gateway]
    warnings = []
    for desired in engines:
        if problem := release_problem(desired.engine, desired.version, {}):
            names = sorted({name for name, profile in profiles if any(_release_warnings(profile, [desired]))})
            affected = f"; these models may no longer start: {', '.join(names)}" if names else ""
            warnings.append(problem + affected)
    return warnings


def _profile_problem(profile: Profile) -> str | None:
    if profile.engine == _LLAMACPP:
        return f"akv has no connector for {_LLAMACPP}; remove `gateway`, or use vllm or sglang"
    if profile.engine == PROCESS_ENGINE:
        return _process_problem(profile)
    version = profile.engine_version
    if version and (problem := release_problem(profile.engine, version, profile.environment)):
        return f"{problem}; change engine_version, or remove `gateway`"
    return _arguments_problem(profile, version or "")


def _arguments_problem(profile: Profile, version: str) -> str | None:
    command = usual_command(profile.engine)
    if command is None:
        return None
    return command_problem([*command, *profile.arguments], profile.connector_options, version)


def _process_problem(profile: Profile) -> str | None:
    if starts_engine(profile.arguments):
        return command_problem(profile.arguments, profile.connector_options)
    if profile.connector_options:
        return "connector_options need arguments that start with `vllm serve` or `sglang serve`"
    return None


def _command_warnings(profile: Profile) -> Iterator[str]:
    if profile.engine == PROCESS_ENGINE:
        if not starts_engine(profile.arguments):
            yield (
                "its command is not `vllm serve` or `sglang serve`, so it gets only AKV_GATEWAY_SOCKET; "
                "start an engine inside it with `akv run`"
            )
    elif usual_command(profile.engine) is None:
        yield f"its shards will fail unless the recipe {profile.engine} runs vLLM or SGLang"


def _release_warnings(profile: Profile, engines: Sequence[DesiredEngine]) -> Iterator[str]:
    for desired in engines:
        if desired.engine != profile.engine:
            continue
        if problem := release_problem(desired.engine, desired.version, profile.environment):
            yield f"the provisioned {problem}; provision that release, or remove `gateway`"
        elif problem := _arguments_problem(profile, desired.version):
            yield problem
