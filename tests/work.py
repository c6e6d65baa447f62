"""Measures work in function calls, which unlike seconds do not depend on the machine or its load."""

import selectors
import sys


class Calls:
    """Counts the calls of this thread, also of built-in functions, while it is entered."""

    def __init__(self):
        self.count = 0

    def __enter__(self):
        sys.setprofile(self._note)
        return self

    def __exit__(self, *_):
        sys.setprofile(None)

    def _note(self, _frame, event, _argument):
        if event in ("call", "c_call"):
            self.count += 1


class CountingSelector(selectors.EpollSelector):
    """The selector of an event loop. While `calls` is entered, it notes the most calls between two waits."""

    def __init__(self):
        super().__init__()
        self.calls = Calls()
        self.longest_turn = 0

    def select(self, timeout=None):
        self.longest_turn = max(self.longest_turn, self.calls.count)
        self.calls.count = 0
        return super().select(timeout)
