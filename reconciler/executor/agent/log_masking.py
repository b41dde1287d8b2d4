"""Replace a container's secrets in its output, before the log process stores it."""

from __future__ import annotations

from collections.abc import Iterable

from reconciler.executor.agent.logfile import MAX_LINE_BYTES
from reconciler.util.secret_masking import MASK, list_forms

MIN_MASKED_CHARS = 12
"""A shorter value, such as `postgres`, would hide the log's ordinary words."""
_MASK_BYTES = MASK.encode()
_WORD_BYTES = 4


def list_texts_to_mask(values: Iterable[str], variables: Iterable[str] = ()) -> list[bytes]:
    """Return the forms of a container's secrets that are long enough: see `list_forms`."""
    texts = {form.strip() for form in list_forms(values, variables)}
    return [
        text.encode("utf-8", "surrogatepass") for text in texts if len(text) >= MIN_MASKED_CHARS
    ]


def _split_into_words(data: bytes) -> memoryview:
    """Return each four bytes as one number, without the incomplete word at the end."""
    return memoryview(data)[: len(data) - len(data) % _WORD_BYTES].cast("I")


class OutputMasker:
    """Masks `texts` in one stream. It holds back the unfinished line in `partial_line`, because a
    program may write a value in several parts.
    """

    def __init__(self, texts: list[bytes]) -> None:
        self.partial_line = b""
        self._longest = 0
        self._texts_by_word: dict[int, set[bytes]] = {}
        self.add_texts(texts)

    def add_texts(self, texts: list[bytes]) -> None:
        """Index each text by four overlapping words from its middle.

        Wherever the text occurs, one of those is a word of the output. One pass thus finds the few
        texts that are worth a search, however many secrets the container has.
        """
        for text in texts:
            self._longest = max(self._longest, len(text))
            for shift in range(_WORD_BYTES):
                word = _split_into_words(text[len(text) // 2 - shift :])[0]
                self._texts_by_word.setdefault(word, set()).add(text)

    def feed(self, data: bytes) -> bytes:
        """Add output bytes, and return those that can be logged now."""
        if not self._longest:
            return data
        data = self.partial_line + data
        end = data.rfind(b"\n") + 1
        if len(data) - end <= MAX_LINE_BYTES + self._longest:
            self.partial_line = data[end:]
            return self.mask(data[:end])
        # A line that never ends must not fill the memory. Only its tail can be a value's start.
        data = self.mask(data)
        end = max(data.rfind(b"\n") + 1, len(data) - self._longest)
        self.partial_line = data[end:]
        return data[:end]

    def flush(self) -> bytes:
        """Return and clear the unfinished line."""
        rest = self.mask(self.partial_line)
        self.partial_line = b""
        return rest

    def mask(self, data: bytes) -> bytes:
        """Replace the texts, the longest first, because it may contain another."""
        words = self._texts_by_word.keys() & _split_into_words(data)
        texts = {text for word in words for text in self._texts_by_word[word]}
        for text in sorted(texts, key=len, reverse=True):
            data = data.replace(text, _MASK_BYTES)
        return data
