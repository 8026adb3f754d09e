"""Finds chats in records, renders them with a model's template, and packs them into rows (docs/finetune.md)."""
