"""Converts the token files of other trainers, such as nanoGPT, llm.c and Megatron."""
