"""Makes untrusted text safe to show in a terminal or a log."""


def printable(text: str) -> str:
    """Replace each unprintable character, such as a newline or an escape, with a question mark."""
    return "".join(character if character.isprintable() else "?" for character in text)
