"""Tiny chat models in Hugging Face format, with templates of the kinds that are on the hub."""

import json

from tokenizers import Tokenizer, decoders, pre_tokenizers, processors
from tokenizers.models import BPE

from scape_gasloc import models

SPECIAL = ("<|endoftext|>", "<|im_start|>", "<|im_end|>", "<s>", "</s>")
END_OF_TEXT, START, END, BOS, EOS = range(256, 261)
_ASK = "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
CHATML = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
TEMPLATES = {
    "chatml": CHATML + _ASK,
    "without a prompt for the answer": CHATML,
    # As Mistral's: no special tokens for roles, trimmed turns, and roles that must alternate.
    "inst": "{{ bos_token }}{% for m in messages %}{% if (m.role == 'user') != (loop.index0 % 2 == 0) %}"
    "{{ raise_exception('Roles must alternate') }}{% endif %}{% if m.role == 'user' %}[INST] {{ m.content }} [/INST]"
    "{% else %}{{ m.content | trim }}{{ eos_token }}{% endif %}{% endfor %}",
    # As Qwen 3's: only the last turn keeps its thoughts, so a chat does not begin with the text of its first turns.
    "thinking": "{% for m in messages %}<|im_start|>{{ m.role }}\n{% if loop.last and m.role == 'assistant' %}"
    "<think></think>{% endif %}{{ m.content.split('</think>')[-1] }}<|im_end|>\n{% endfor %}" + _ASK,
    "marked": "{% for m in messages %}{{ m.role }}: {% if m.role == 'assistant' %}{% generation %}{{ m.content }}</s>"
    "{%- endgeneration %}{% else %}{{ m | tojson }}{% endif %}\n{% endfor %}",
    "plain": "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ '\n' }}{% endfor %}",
}
SAMPLING = {"do_sample": True, "temperature": 0.6, "top_p": 0.9}


def save_tokenizer(folder, template="chatml", *, end="<|im_end|>", adds_first=False):
    """A tokenizer of bytes and `SPECIAL`, as transformers 5 saves one."""
    tokenizer = Tokenizer(BPE({c: i for i, c in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(list(SPECIAL))
    if adds_first:
        tokenizer.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", BOS)])
    folder.mkdir(parents=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": "<s>", "eos_token": end}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    if template:
        (folder / "chat_template.jinja").write_text(TEMPLATES[template])
    return folder


def save_model(folder, template="chatml", **options):
    save_tokenizer(folder, template, **options)
    shape = {"max_length": 64, "n_layers": 1, "width": 16, "n_heads": 2, "ff_width": 16}
    config = models.LlamaConfig(vocab_size=EOS + 1, **shape)
    models.export_hf(config, models.init_params(config), folder)
    ids = {"bos_token_id": BOS, "eos_token_id": END, "pad_token_id": END_OF_TEXT}
    (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | ids))
    generation = ids | {"eos_token_id": [END, END_OF_TEXT], **SAMPLING}
    (folder / "generation_config.json").write_text(json.dumps(generation))
    return folder


def chat(*turns):
    return [{"role": ("user", "assistant")[i % 2], "content": turn} for i, turn in enumerate(turns)]


def save_chats(path, count=60):
    """Chats in which only the assistant writes capitals."""
    chats = [chat(f"what is {i} + 1?", f"IT IS {i + 1}", "thanks", "YOU ARE WELCOME") for i in range(count)]
    path.write_text("".join(json.dumps({"messages": messages}) + "\n" for messages in chats))
    return chats
