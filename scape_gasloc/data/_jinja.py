"""Runs untrusted chat templates in Jinja's sandbox, as transformers does, with limits on time and memory."""

import functools
import json
import re
import time
from collections.abc import Sized
from typing import Any, NoReturn

from scape_gasloc._shell_commands import install, sanitize

OPEN, CLOSE = "\ud800", "\ud801"
"""They stand around what {% generation %} marks. No text has lone surrogates by the time it is rendered."""
_GENERATION = re.compile(r"(\{%[-+]?\s*)(end)?generation(\s*[-+]?%\})")
# Calls and rounds of loops for one chat; they are the same on every host.
_STEPS, _STEPS_OF_A_TURN = 10**6, 200
_SECS, _SECS_OF_A_TURN = 5.0, 0.02  # of the processor, for steps that are slow
_MANY_TURNS = 100  # Some templates look at all pairs of turns, so such a chat is to blame itself.
_LARGEST = 10**7  # characters or bits that one product or power may make


class ChatRejected(ValueError):
    """The template does not take this chat, for instance because its roles do not alternate."""


class _LimitExceeded(Exception):
    pass


def merge_templates(default: str, tool_use: str) -> str:
    """Returns one template that takes the one named tool_use for a chat with tools, as transformers does."""
    default, tool_use = (x.removesuffix("\n") for x in (default, tool_use))
    return f"{{% if tools is not none %}}\n{tool_use}{{%+ else %}}\n{default}{{%+ endif %}}"


class SandboxedTemplate:
    """Compiles a chat template with resource limits. `origin` names its tokenizer in errors."""

    def __init__(self, source: str, origin: str):
        try:
            import jinja2
            import jinja2.sandbox
            from jinja2 import nodes
        except ImportError as error:
            raise ImportError(
                f"chat templates need the package jinja2, which is not installed: {install('data')}"
            ) from error
        self._origin, self._deadline, self._steps_left = origin, 0.0, 0
        spend = self._charge_step_budget

        class Limited(jinja2.sandbox.ImmutableSandboxedEnvironment):
            intercepted_binops = frozenset(("*", "**"))

            def call(self, context: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override]
                spend(1)
                return super().call(context, function, *args, **kwargs)

            def call_binop(self, context: Any, operator: str, left: Any, right: Any) -> Any:
                if _estimate_result_size(operator, left, right) > _LARGEST:
                    raise _LimitExceeded
                return super().call_binop(context, operator, left, right)

        def raise_exception(message: str) -> NoReturn:
            raise jinja2.TemplateError(message)

        environment = Limited(trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"])
        # Jinja's own filter escapes HTML.
        environment.filters["tojson"] = functools.partial(json.dumps, ensure_ascii=False)
        environment.filters["answer"] = lambda text: f"{OPEN}{text}{CLOSE}"
        environment.globals |= {"raise_exception": raise_exception, "in_a_loop": self._count_loop_iterations}
        # {% generation %} is a tag of transformers' own.
        source = _GENERATION.sub(lambda x: f"{x[1]}{'endfilter' if x[2] else 'filter answer'}{x[3]}", source)
        try:
            tree = environment.parse(source)
            # Each loop then begins with a call, which counts its rounds.
            for loop in list(tree.find_all(nodes.For)):
                loop.iter = nodes.Call(nodes.Name("in_a_loop", "load"), [loop.iter], [], None, None)
            self._template = environment.from_string(tree.set_environment(environment))  # type: ignore[arg-type]
        except (jinja2.TemplateError, RecursionError) as error:
            raise ValueError(
                f"the chat template of {origin} is no valid Jinja: {sanitize(str(error))}. Repair it, or download it again."
            ) from error

    def __call__(self, values: dict[str, Any]) -> str:
        """Renders the template. Raises ChatRejected if it fails for these values, and ValueError if it exceeds a limit."""
        turns = len(values["messages"])
        self._steps_left = _STEPS + _STEPS_OF_A_TURN * turns
        self._deadline = time.thread_time() + _SECS + _SECS_OF_A_TURN * turns
        try:
            return self._template.render(values)
        except (_LimitExceeded, MemoryError):
            if self._steps_left < 0 and turns > _MANY_TURNS:
                raise ChatRejected(f"it needs too long for {turns:,} turns") from None
            raise ValueError(
                f"the chat template of {self._origin} was given up, since it does not end or needs too much memory. Put "
                "another one into the tokenizer's folder as chat_template.jinja."
            ) from None
        except Exception as error:  # A program fails in all the ways of one.
            raise ChatRejected(sanitize(str(error)[:200])) from error

    def _charge_step_budget(self, steps: int) -> None:
        self._steps_left -= steps
        if self._steps_left < 0 or time.thread_time() > self._deadline:
            raise _LimitExceeded

    def _count_loop_iterations(self, items: Any) -> Any:
        self._charge_step_budget(len(items) if isinstance(items, Sized) else 0)
        return items


def _estimate_result_size(operator: str, left: Any, right: Any) -> float:
    """Estimates the number of items or bits in a product or power."""
    if isinstance(left, int) and isinstance(right, int):
        return left.bit_length() * right if operator == "**" else left.bit_length() + right.bit_length()
    counts = [len(x) if isinstance(x, Sized) else x if isinstance(x, int) else 0 for x in (left, right)]
    return counts[0] * counts[1]
