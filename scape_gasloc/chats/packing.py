"""Divides chats into rows, so that an answer is in one row with all that precedes it."""

import numpy as np
from numpy.typing import NDArray


def pack_into_rows(starts: NDArray[np.int64], answers: NDArray[np.int64], length: int) -> NDArray[np.int64]:
    """Returns (rows, 2), the positions of each row's first and last token, which are at most `length` apart.

    A row holds as many whole chats as fit, up to their last target. A longer chat is cut into rows from its end. Every row
    has a target that counts.

    Args:
      starts: the first token of each chat, and then the number of tokens.
      answers: (answers, 2), the first target of each, and one after its last.
    """
    count = starts[-1]
    has_targets = (answers[:, 0] < answers[:, 1]) & (answers[:, 0] < count)
    answers = np.minimum(answers[has_targets], count)
    answer_starts = np.ascontiguousarray(answers[:, 0])
    # For a row that begins with each chat: the first chat that no longer fits into it.
    first_not_fitting = np.searchsorted(starts, starts + length + 1, "right") - 1
    rows, chat = [], 0
    while chat < len(starts) - 1:
        next_chat = max(int(first_not_fitting[chat]), chat + 1)
        # Walk back from `end`: each row stops at the last target that is left, and reaches back at most `length` tokens.
        first, end = int(starts[chat]), int(starts[next_chat])
        while (answer := np.searchsorted(answer_starts, end) - 1) >= 0:  # the last that begins before `end`
            last_target = min(end, answers[answer, 1]) - 1
            if last_target <= first:
                break
            rows.append((max(first, last_target - length), last_target))
            end = rows[-1][0] + 1
        chat = next_chat
    return np.array(sorted(rows), np.int64).reshape(-1, 2)
