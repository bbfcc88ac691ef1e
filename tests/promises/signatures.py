"""The comparison of a documented signature with a later one."""

import inspect
import typing
from inspect import Parameter

POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
NAMED = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def parse_parameters(signature):
    """The parameters in a text such as `(key, *, read=...)`."""
    return parameters_of(eval(f"lambda {signature[1:-1]}: None"))


def parameters_of(function):
    """The parameters of a function without `self`. The keys of `**options: Unpack[...]` count as keywords."""
    parameters = []
    for parameter in inspect.signature(function).parameters.values():
        if typing.get_origin(parameter.annotation) is typing.Unpack:
            keys = typing.get_type_hints(*typing.get_args(parameter.annotation))
            parameters += [Parameter(key, Parameter.KEYWORD_ONLY, default=...) for key in keys]
        elif parameter.name != "self":
            parameters.append(parameter)
    return parameters


def broken_arguments(old, new):
    """The names of the arguments over which a call that suits the `old` parameters would fail with the `new` ones."""
    lost = [parameter.name for place, parameter in enumerate(old) if not _is_accepted(parameter, place, new)]
    return lost + sorted(_required(new) - _required(old))


def _is_accepted(parameter, place, new):
    if parameter.kind in VARIADIC:
        return any(each.kind == parameter.kind for each in new)
    if parameter.kind in POSITIONAL:
        return place < len(new) and (new[place].name, new[place].kind) == (parameter.name, parameter.kind)
    return any(each.name == parameter.name and each.kind in NAMED for each in new)


def _required(parameters):
    return {each.name for each in parameters if each.default is Parameter.empty and each.kind not in VARIADIC}
