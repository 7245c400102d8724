"""Parse the variables on make's command line."""

import re
from typing import Final

from clusterkit.runtime.errors import BadInputError

#: The values of a variable that stands for a flag.
BOOLEANS: Final = frozendict(
    {"1": True, "yes": True, "true": True, "": False, "0": False, "no": False, "false": False}
)


def command_line_variables(flags: str) -> dict[str, str]:
    """Return the NAME=value arguments of make's command line, parsed from ``flags`` (``$MAKEFLAGS``).

    make lists them after ``--``, escapes spaces and backslashes with a backslash, and doubles dollar signs.

    Raises:
        BadInputError: make was run with ``-e``, which hides the variables.
    """
    _, _, typed = f" {flags}".partition(" -- ")
    if typed.startswith("$(MAKEOVERRIDES)"):  # `make -e` up to 4.3 leaves this unexpanded
        raise BadInputError(
            "cannot read command-line variables under make -e", next_step="remove -e, also from $MAKEFLAGS"
        )
    variables: dict[str, str] = {}
    for word in re.findall(r"(?:\\.|[^\\ ])+", typed, re.DOTALL):
        name, _, value = re.sub(r"\\(.)", r"\1", word, flags=re.DOTALL).partition("=")
        variables[name.rstrip(":+?! ")] = value.replace("$$", "$")
    return variables
