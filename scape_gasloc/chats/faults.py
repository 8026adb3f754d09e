"""Names what can be wrong with a chat, as a preparation counts it, and says what to do."""

BROKEN_CHAT, NO_TEMPLATE = "broken chat", "chat without a template"
UNFIT, NO_ANSWER = "refused by the chat template", "chat without an answer"
LOST = {
    "reasoning": "chats lose the reasoning of their last answer, which the chat template leaves out",
    "earlier reasoning": "chats lose the reasoning of earlier answers, which the chat template leaves out",
    "tools": "chats lose their tools or a part of them, which the chat template leaves out",
    "text": "chats lose some of their text, which the chat template leaves out",
    "key": "chats have a turn with a key that has no effect",
}
"""By the kind of what a template drops. These chats are kept."""

_OF_CHATS = (
    'A chat is a list of turns like {"role": "user", "content": "Hi"}, in an order that the template takes, and the loss is '
    'on those with the role "assistant".'
)
OF_RECORDS = dict.fromkeys((BROKEN_CHAT, UNFIT, NO_ANSWER), _OF_CHATS)
_OF_LOSS = (
    "Put a chat_template.jinja that has the {kind} into a copy of the tokenizer's folder, or remove the {kind} from the "
    "data."
)
OF_LOSSES = {LOST[kind]: _OF_LOSS.format(kind=kind) for kind in ("reasoning", "tools")}
OF_SETTINGS = {
    NO_TEMPLATE: "A chat needs the chat template of a model, but this tokenizer has none. Fine-tune a chat "
    "model, such as HuggingFaceTB/SmolLM2-135M-Instruct, and prepare with the --tokenizer of a chat model. To teach a base "
    "model to chat, save it in a folder, and put a chat_template.jinja there.",
}
