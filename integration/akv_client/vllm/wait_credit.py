"""A token bucket that bounds the time for which slow cards delay the engine."""


class WaitCredit:
    """Lets the engine wait for `max_seconds`, plus `fraction` of the time that passes.

    A wait is charged after it has ended, so the credit can fall below zero, by at most `max_seconds`.
    """

    def __init__(self, max_seconds: float, fraction: float) -> None:
        self._max_seconds = max_seconds
        self._fraction = fraction
        self._seconds = max_seconds

    @property
    def is_used_up(self) -> bool:
        return self._seconds <= 0

    def earn(self, elapsed_seconds: float) -> None:
        """Add the credit for the time that has passed since the previous call."""
        self._seconds = min(self._seconds + elapsed_seconds * self._fraction, self._max_seconds)

    def charge(self, waited_seconds: float) -> None:
        """Subtract a time for which the engine has waited."""
        self._seconds = max(self._seconds - waited_seconds, -self._max_seconds)
