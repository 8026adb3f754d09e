"""Runs untrusted chat templates in Jinja's sandbox, as transformers does, with limits on time and memory."""

import functools
import json
import re
import time
from collections.abc import Callable, Iterator, Sequence, Sized
from typing import Any, NoReturn

from scape_gasloc._shell_commands import install, sanitize
from scape_gasloc.chats._jinja_sizes import growth, size_of

OPEN, CLOSE = "\ud800", "\ud801"
"""They stand around what {% generation %} marks. No text has lone surrogates by the time it is rendered."""
_GENERATION = re.compile(r"(\{%[-+]?\s*)(end)?generation(\s*[-+]?%\})")
# Calls and rounds of loops for one chat; they are the same on every host.
_STEPS, _STEPS_OF_A_TURN = 10**6, 200
_SECS, _SECS_OF_A_TURN = 5.0, 0.02  # of the processor, for steps that are slow
_MANY_TURNS = 100  # Some templates look at all pairs of turns, so such a chat is to blame itself.
_LARGEST = 10**7  # bits of a product or power, which would take too long otherwise
# Characters of all values that are made for one chat. Some templates copy their whole text several times in each turn.
_CHARACTERS, _COPIES_OF_A_TURN = 3 * 10**7, 20


class ChatRejected(ValueError):
    """The template does not take this chat, for instance because its roles do not alternate."""


class _LimitExceeded(Exception):
    pass


def merge_templates(default: str, tool_use: str) -> str:
    """Returns one template that takes the one named tool_use for a chat with tools, as transformers does."""
    # Jinja drops the last line end of a template, but would keep it in the middle of the merged one.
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
        self._characters_left = 0
        spend, bounded = self._charge_step_budget, self._call_bounded

        class Limited(jinja2.sandbox.ImmutableSandboxedEnvironment):
            intercepted_binops = frozenset(("*", "**", "+", "%"))

            def call(self, context: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override]
                spend(1)
                call = functools.partial(super().call, context, function)
                method = getattr(function, "__wrapped__", function)  # the sandbox wraps str.format
                name, owner = getattr(method, "__name__", ""), getattr(method, "__self__", None)
                if isinstance(owner, SandboxedTemplate):  # it only counts
                    return call(*args, **kwargs)
                return bounded(name, call, [owner], *args, **kwargs)

            def call_binop(self, context: Any, operator: str, left: Any, right: Any) -> Any:
                if isinstance(left, int) and max(size_of(left), growth(operator, (left, right))) > _LARGEST:
                    raise _LimitExceeded
                return bounded(operator, self.binop_table[operator], [], left, right)

        class Namespace(jinja2.utils.Namespace):
            def __repr__(self) -> str:
                return "<Namespace>"  # with its content, nested ones would double their text uncounted

        def raise_exception(message: str) -> NoReturn:
            raise jinja2.TemplateError(message)

        environment = Limited(
            trim_blocks=True, lstrip_blocks=True, optimized=False, extensions=["jinja2.ext.loopcontrols"]
        )
        # Jinja's own filter escapes HTML.
        environment.filters["tojson"] = functools.partial(json.dumps, ensure_ascii=False)
        environment.filters["answer"] = lambda text: f"{OPEN}{text}{CLOSE}"
        environment.globals |= {"raise_exception": raise_exception, "in_a_loop": self._count_loop_iterations}
        environment.globals["namespace"] = Namespace
        del environment.globals["lipsum"]  # which makes text of any length
        environment.filters = {name: self._bounded_filter(name, x) for name, x in environment.filters.items()}
        environment.filters["counted"] = jinja2.pass_context(lambda context, value: self._count(value))
        # {% generation %} is a tag of transformers' own.
        source = _GENERATION.sub(lambda x: f"{x[1]}{'endfilter' if x[2] else 'filter answer'}{x[3]}", source)
        try:
            tree = environment.parse(source)
            # Each loop then begins with a call, which counts its rounds.
            for loop in list(tree.find_all(nodes.For)):
                loop.iter = nodes.Call(nodes.Name("in_a_loop", "load"), [loop.iter], [], None, None)
            _count_values(tree)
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
            self._characters_left = _CHARACTERS + _COPIES_OF_A_TURN * (turns + 1) * size_of(values)
            return self._template.render(values)
        except _LimitExceeded, MemoryError:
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

    def _count(self, value: Any) -> Any:
        self._characters_left -= size_of(value)
        if self._characters_left < 0:
            raise _LimitExceeded
        return value

    def _call_bounded(
        self, name: str, function: Callable[..., Any], owner: Sequence[Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Calls the operator, filter or method `name` unless its result could exceed the budget, and charges the result to
        it.

        `owner` holds the object whose method it is, and is empty for an operator or a filter.
        """
        if name == "join":  # An iterator has no length by which to bound the result.
            args = tuple(list(x) if isinstance(x, Iterator) else x for x in args)
        # Jinja adds a loop's variables to each call, under names with an underscore.
        named = [x for key, x in kwargs.items() if not key.startswith("_")]
        if growth(name, [*owner, *args, *named]) > self._characters_left:
            raise _LimitExceeded
        return self._count(function(*args, **kwargs))

    def _bounded_filter(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        context_args = int(hasattr(function, "jinja_pass_arg"))  # such a filter first gets Jinja's context

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            return self._call_bounded(
                name, functools.partial(function, *args[:context_args]), [], *args[context_args:], **kwargs
            )

        return call


def _count_values(tree: Any) -> None:
    """Makes a template count what it prints, joins by ~, slices or collects, for which the sandbox has no hook."""
    from jinja2 import nodes

    def counted(node: Any) -> Any:
        return nodes.Filter(node, "counted", [], [], None, None)

    for node in list(tree.find_all(nodes.Node)):
        if isinstance(node, nodes.Output | nodes.Concat):
            node.nodes = [counted(x) for x in node.nodes]
        # A tuple may also be the target of an assignment, which takes no filter.
        elif isinstance(node, nodes.List) or (isinstance(node, nodes.Tuple) and node.ctx == "load"):
            node.items = [counted(x) for x in node.items]
        elif isinstance(node, nodes.Pair):
            node.value = counted(node.value)
        elif isinstance(node, nodes.Getitem) and isinstance(node.arg, nodes.Slice):
            node.node = counted(node.node)
