"""Mixes several token files, each of which supplies a share of the training sequences."""

import dataclasses
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from scape_gasloc.data._tokenizer_comparison import are_alike
from scape_gasloc.data.token_file import TokenFile


@dataclasses.dataclass(frozen=True)
class Mixture:
    """Holds one or more token files that share a tokenizer, with their sampling weights.

    `shares` has the fraction of the sequences that comes from each file. They add up to 1.
    """

    files: tuple[TokenFile, ...]
    shares: tuple[float, ...]

    def __len__(self) -> int:
        """Returns the number of tokens in all files."""
        return sum(map(len, self.files))

    @property
    def vocab_size(self) -> int:
        return max(file.vocab_size for file in self.files)

    @property
    def tokenizer_name(self) -> str:
        return self.files[0].tokenizer_name

    @property
    def checksum(self) -> str:
        """Returns the checksums of all files, in order."""
        return " ".join(file.header.checksum for file in self.files)

    def __str__(self) -> str:
        if len(self.files) == 1:
            return str(self.files[0].path)
        return ", ".join(f"{share:.3g} {x.path}" for x, share in zip(self.files, self.shares, strict=True))

    def read_windows(
        self, files: NDArray[np.integer], starts: NDArray[np.integer], length: int
    ) -> NDArray[np.int32]:
        """Returns `tokens[start : start + length]` for each pair of a file's number and a start: (B, length)."""
        if len(self.files) == 1:
            return self.files[0].read_windows(starts, length)
        windows = np.empty((len(starts), length), np.int32)
        for number in np.unique(files).tolist():
            rows = files == number
            windows[rows] = self.files[number].read_windows(starts[rows], length)
        return windows


def mixture(files: Sequence[TokenFile], weights: Sequence[float] = ()) -> Mixture:
    """Returns a mixture of token files.

    Args:
      files: token files of the same tokenizer.
      weights: one for each file, in any unit. By default, the files count by their numbers of tokens.

    Raises:
      ValueError: the files have different tokenizers, or the weights do not fit.
    """
    first = files[0]
    for file in files:
        if not are_alike(file, first):
            raise ValueError(
                f"token files that are read together must come from one tokenizer, got {first.tokenizer_name!r} "
                f"({first.vocab_size} ids) in {first.path} and {file.tokenizer_name!r} ({file.vocab_size} ids) in "
                f"{file.path}. Prepare them again with the same one."
            )
    if weights and (len(weights) != len(files) or not all(0 < weight < np.inf for weight in weights)):
        raise ValueError(
            f"weights must be a positive number for each of the {len(files)} files, got {list(weights)}. Leave them out to "
            "read each file as often as the others."
        )
    sizes = np.asarray(weights or [len(file) for file in files], np.float64)
    return Mixture(tuple(files), tuple((sizes / sizes.sum()).tolist()))
