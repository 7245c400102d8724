"""Read the `.env` files that the inventory key `env_file` or a Compose service names."""

import contextlib
import io
import os
import re
from collections import ChainMap
from typing import Final
lazy from collections.abc import Iterable, Mapping
lazy from pathlib import Path

lazy from dotenv import parser

from clusterkit.ops.inventory.app_variables import RESERVED_VARIABLES
from clusterkit.runtime.masking import masker, secret_patterns

#: The masker's names, and two that are secrets only as variables. `pw` must end a word.
_SECRET_NAME: Final = re.compile(
    "|".join("pw(?![a-z])" if name == "pw" else name for name in (*secret_patterns.KEYS, "private", "dsn")),
    re.IGNORECASE,
)
#: A URL with a login, a password in a connection string, or a long run of letters and digits.
_SECRET_VALUE: Final = re.compile(r"://\S*@|(password|pwd|token|key)=|(?=[a-z]*\d)[a-z\d]{16}", re.IGNORECASE)
#: A variable with the path of a file, which may hold a secret but is none.
_PATH: Final = re.compile(r"\w+_(FILE|PATH|DIR)=[~.]{0,2}/[\w./-]*", re.IGNORECASE)
#: A URL without a login or a query, and with only plain words in its path.
_PUBLIC_URL: Final = re.compile(r"https?://[\w.-]+(:\d+)?(/([a-z._-]{1,20}\d?)?)*")
#: The name of such a URL. Under a name like `ALERT_TOKEN`, a plain word in the path is the secret.
_ADDRESS: Final = re.compile(
    r"(?!.*(SECRET|HOOK))\w*(URLS?|URIS?|ENDPOINT|ISSUER|SERVER|HOST)", re.IGNORECASE
)
#: Values that reveal nothing.
SWITCH: Final = re.compile(r"\d{0,3}|true|false|yes|no|on|off", re.IGNORECASE)
#: Text with matching braces, up to eight levels deep.
_BALANCED: Final = r"(?:[^{}]|\{" * 8 + r"[^{}]*" + r"\})*" * 8
#: `$$`, `$NAME`, `${NAME}` with an optional operator and its argument, or another form, as in `${NAME%.*}`.
_REFERENCE: Final = re.compile(rf"\$\$|\$([A-Za-z_]\w*)|\$\{{(?:(\w+)(?:(:?)([-=?+])({_BALANCED}))?\}})?")
#: Stands for a value that only running the project would reveal. No variable can contain this character.
UNKNOWN: Final = "\0"
#: The most characters that the values of one file may total. A process can be given far fewer.
MAX_LENGTH: Final = 1_000_000
_TOO_LONG: Final = f"{UNKNOWN}too long{UNKNOWN}"
#: A line up to the end of its value, if that is quoted: such a value may have lines that look the same.
_ASSIGNMENT: Final = re.compile(
    r"""^([ \t]*(?:export[ \t]+)?[\w.-]+[ \t]*)[:=]([ \t]*(?:'(?:\\'|[^'])*'|"(?:\\.|[^"\\])*"))?""",
    re.MULTILINE | re.DOTALL,
)


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace the references to ``variables`` in ``text``. One that has no value becomes `UNKNOWN`.

    So does one that would take the result past `MAX_LENGTH`.
    """
    length = 0

    def bounded(match: re.Match[str]) -> str:
        nonlocal length
        replacement = value(match)
        length += len(replacement)
        return replacement if length <= MAX_LENGTH else _TOO_LONG

    def value(match: re.Match[str]) -> str:
        bare, braced, colon, operator, default = match.groups()
        if match[0] == "$$":
            return "$"
        current = variables.get(bare or braced)
        if current is None or (colon and not current):
            return (
                "" if operator == "+" else expand(default, variables) if operator in {"-", "="} else UNKNOWN
            )
        return expand(default, variables) if operator == "+" and UNKNOWN not in current else current

    return _REFERENCE.sub(bounded, text)


def read(path: Path, earlier: Mapping[str, str]) -> dict[str, str]:
    """Return the variables in the file ``path``.

    As in Compose, a line is `NAME=value` or `NAME: value`. `$NAME` outside single quotes comes from the lines
    above, or else from ``earlier`` files, or else from the shell.

    Raises:
        ValueError: the file cannot be read, has an invalid line, or exceeds `MAX_LENGTH`.
            The message never quotes the content.
    """
    # `dotenv_values` would skip an invalid line, and does not expand as Compose does.

    try:
        text = path.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ValueError(
            f"{path} cannot be read: {getattr(error, 'strerror', 'it is not UTF-8 text')}"
        ) from None
    values: dict[str, str] = {}
    known, length = ChainMap(values, dict(earlier), os.environ), 0
    text = text.replace("\n\ufeff", "\n")  # joined files may each start with a byte order mark
    lines = io.StringIO(_ASSIGNMENT.sub(r"\1=\2", text))  # python-dotenv knows only `=`
    for name, value, (source, line), is_invalid in parser.parse_stream(lines):
        number = line + source.removesuffix(source.lstrip()).count("\n")  # ``source`` starts with blank lines
        if is_invalid or "\0" in source:
            raise ValueError(f"{path}:{number}: invalid line: write NAME=value")
        if value and value.count("-----BEGIN ") > value.count("-----END "):
            raise ValueError(
                f"{path}:{number}: {name} has only a key's first line: put quotes around the key"
            )
        if name is None or (value is None and name not in known):  # as in Compose, a bare name is optional
            continue
        # python-dotenv decodes `\\` in single quotes too, and does not know `\$`.
        quote = source.partition("=")[2].lstrip()[:1]
        escapes = {"'": (r"\\", r"\\\\"), '"': (r"\$", "$$")}.get(quote, ("", ""))
        escaped = "".join(escapes[1] if part == escapes[0] else part for part in re.split(r"(\\.)", source))
        decoded = f"${name}" if value is None else next(parser.parse_stream(io.StringIO(escaped))).value or ""
        values[name] = decoded if quote == "'" else expand(decoded, known)
        length += len(values[name])
        if length > MAX_LENGTH or _TOO_LONG in values[name]:
            raise ValueError(
                f"{path}:{number}: {name} is too long: a file may have {MAX_LENGTH:,} characters of values"
            )
        if UNKNOWN in values[name]:  # Compose would drop that part of a password, and python-dotenv keep it
            raise ValueError(
                f"{path}:{number}: {name} refers to an unset variable: set it, or use single quotes for a `$`"
            )
    return values


def paths_in(folder: Path) -> list[Path]:
    """Return the paths named `.env` in ``folder`` and in its direct subfolders."""
    return [*folder.glob(".env"), *folder.glob("*/.env")]


def of_workspace(folder: Path) -> list[Path]:
    """Return the `.env` of the uv workspace above ``folder``, if any. Its members run from that root."""
    for place in (folder, *folder.parents):
        if (place / "uv.lock").exists() or (place / ".git").exists():
            return [*place.glob(".env")] if place != folder and (place / "uv.lock").exists() else []
    return []


def names_in(paths: Iterable[Path]) -> set[str]:
    """Return the variables that the readable files among ``paths`` set. Invalid lines are skipped."""
    names = set[str]()
    for path in paths:
        with contextlib.suppress(PermissionError):
            if path.is_file():  # not a virtual environment, or a password manager's pipe
                text = _ASSIGNMENT.sub(r"\1=\2", path.read_text("utf-8-sig", "replace"))
                names.update(
                    line.key for line in parser.parse_stream(io.StringIO(text)) if line.key and line.value
                )
    return names


def is_passed(name: str) -> bool:
    """Return whether the app gets the variable ``name`` from a file. A release has its own search paths."""
    return name != "PATH" and not RESERVED_VARIABLES.fullmatch(name)


def looks_secret(name: str, value: str) -> bool:
    """Return whether a variable that nobody has classified may be a secret, by its name or its form."""
    if SWITCH.fullmatch(value) or _PATH.fullmatch(f"{name}={value}"):
        return False
    if _PUBLIC_URL.fullmatch(value) and _ADDRESS.fullmatch(name):
        return False
    # `init` commits a variable that it takes for public, so a name also counts within a word, as in AUTHCODE.
    return bool(_SECRET_NAME.search(name) or _SECRET_VALUE.search(value) or masker.masked(value) != value)
