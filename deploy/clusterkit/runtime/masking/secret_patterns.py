"""Finds the secrets that a text itself identifies: by a sensitive name, or by their place in a URL.

Only `masker` uses this module.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator
from typing import Final

#: The start and the end of a secret in a text, and the quotation mark to put around its mask.
Span = tuple[int, int, str]

#: The one list of sensitive names, which `init` uses too. The inventory's `masked_keys` adds more.
KEYS: Final = (
    *("password", "passwd", "passphrase", "pass", "pwd", "pw", "secret", "salt", "token", "credential"),
    *("authorization", "auth", "cookie", "jwt", "key", "hook", "hook_url", "card_number", "cvv"),
    # Unlike `key`, these also count with a space, as in "API Key", and within a word, as in ACCESSKEYID.
    *("api_key", "access_key", "auth_key", "private_key", "secret_key"),
)
#: Where `key` and `pass` name no secret. These are the exceptions, so that `stripe_key` needs no entry.
_HARMLESS: Final = re.compile(
    r"(?:(?<![\w-])|(?:cache|routing|object|s3|blob|file|storage|redis|sort|order|group|partition|row|primary"
    r"|foreign|lookup|index|unique|idempotency|dedupe?|lock|concurrency|limit|public|publishable|host|issue"
    r"|project|template|translation|masked|val|mon|tur|don|hot|hoc|whis)[-_]?)key\Z"
    r"|(?:by|com|sur|tres|over|under|multi|first|second|single|boarding)[-_]?pass\Z",
    re.IGNORECASE,
)
#: What may follow a name, if that is not a plural's `s`. `auth_method` and `max_tokens` are no secrets.
_ENDINGS: Final = {
    **dict.fromkeys(("auth", "jwt", "pwd", "pw", "pass", "hook"), r"(?![\w-])"),
    "token": r"(?:s(?:(?<![\w-]tokens)|{}))?".format(
        "|".join(
            f"(?<={word}tokens)|(?<={word}[-_ ]tokens)"
            for word in ("access", "api", "auth", "device", "push", "refresh", "session")
        )
    ),
}
#: What follows a name: the rest of its key, a separator, and the value if it is simple. Group 2 is the quote.
_ASSIGNMENT: Final = (
    r"""([\w-]{0,40})(?:(\\{0,7}['"]) ?: ?('[^'\\\n]*'|"[^"\\\n]*")?|=(?!=)| {1,20}= (?=b?['"])"""
    r"""|(: ?| {1,20}= | (?=[^\s-])|\\{0,7}['"], ?))"""
)
#: A quoted string, which may be cut off or have escaped quotes, or else a word or one character.
_TOKEN: Final = re.compile(r"""(\\{0,7}['"]).*?(?:(?<!\\)\1|$)|[\w.-]+|[\s\S]""", re.MULTILINE)
_QUOTE: Final = re.compile(r"""\\{0,7}['"]""")
#: The text up to the end of a pair's name. Alone, a pair may be a task's arguments, so few names count.
_PAIR_NAME: Final = re.compile(
    r"""(?:(?:\[|\), ?)\(b?\\*['"][\w-]+|(?<![\w)\]])\(b?\\*['"](?i:pass(?:word|wd|phrase)|pwd))\Z"""
)
_PAIR_VALUE: Final = re.compile(r"""b?(\\{0,7}['"])((?:(?!\1)(?:\\.|[^\\\n])){1,2000})\1\)""")
#: A value after ` = ` that is not code: a keyword, an attribute, a call, an item or a placeholder of SQL.
_BARE_VALUE: Final = re.compile(
    r"""(?!(?:None|True|False|NULL|await|not|lambda)\b|[a-z_]+\.[a-z_.]+(?![\w.])|%s|[$:?]\w*(?![^\s,;)]))"""
    r"""[^\s'"\\,;()\[\]{}]{1,256}(?![^\s'"\\,;)\]}])"""
)
#: A traceback indents its lines of source code.
_SOURCE_LINE: Final = re.compile(r"(?:\A|\n|\\n) {4}(?:(?!\\n).)*\Z")
_HEADER_NAME: Final = re.compile(r"(?:\b(?:Authorization|Cookie)|(?<!-)\b[Xx]-[\w-]+)\Z")
_HEADER_VALUE: Final = re.compile(r"""(?:="[^"\n]*"|[^'"\\\r\n])+""")
_SCHEMES: Final = ("Bearer ", "Basic ", "Token ")
_OPTION: Final = re.compile(r"(?<![\w-])--[\w-]+\Z")
#: A colon alone is not enough: "invalid token: expired" is prose. This is a long word with a digit.
_UNLIKE_PROSE: Final = re.compile(r"""(?=[^\s,'"]{0,200}\d)[^\s,'"]{6,}""")
_LAST_WORD: Final = re.compile(r"""[^\s'"]{4,256}(?=$|['"])""", re.MULTILINE)
#: A password may have a `/` or an `@` that is not escaped. A cut may have removed the `@` that ends it.
#: It never spans another `://`, so that no part of a text is searched again for each URL before it.
_LOGIN: Final = re.compile(
    r"""://(?P<user>[^/\s:'"\[?]{0,256}):"""
    r"""(?:(?!\d{1,5}(?:[/?#,;:'"\s]|\.(?!\w)|\Z))|(?=\d{1,5}(?P<after_port>[/?#;:])[^\s'"@=,:]{0,256}@))"""
    r"""(?P<password>(?:[^\s"@:]|:(?!//)){1,2000}?)"""
    r"""(?:(?P<more>(?:@[^/\s@'",;?]{0,256})*)@|\.\.\.(?=['"]|\Z))"""
    r"""|://(?:(?<=http://)|(?<=https://))(?P<token>[^/\s:'"@?]{1,2000})@"""
)
#: A scheme whose paths have no `@`, so `app:80/Kq@db` is a login. In `http://host:80/@ann`, it is a port.
_SERVICE: Final = re.compile(
    r"(?:postg|mysql|mariadb|mssql|oracle|mongodb|redis|valkey|sentinel|amqp|smtp|imap|ldap)[\w+]*\Z"
)
#: A user name of this length is a token, as in `https://TOKEN:x-oauth-basic@host`.
_TOKEN_AS_USER: Final = 20
#: Ports that are not mistaken for the start of a password, as the 7 of `https://app:7/Kq@host` is.
_USUAL_PORT: Final = re.compile(r"(?:80|443|[3-9]\d{3}|\d{5})\D")
#: A text that is quick to search for -> the pattern whose group is a secret. Both are in lower case.
_OTHERS: Final = {
    "key=": re.compile(r"""[?&]key=([^\s&'"\\)]+)"""),
    "sig": re.compile(r"""[?&](?:x-\w+-)?sig(?:nature)?=([^\s&'"\\)]+)"""),
    # Prose such as "bearer authentication failed" has no digit, and no word of this length.
    "bearer ": re.compile(r"\bbearer ((?=[a-z_.~+/-]{0,20}\d|[\w.~+/-]{20})[\w.~+/-]{8,}=*)"),
    # The paths of webhooks: Slack's, Telegram's, and those of Discord, Teams and others. An error of the
    # library requests has the path apart from its host.
    "/services/t": re.compile(r"/services/t\w{1,20}/b\w{1,20}/(\w+)"),
    "/bot": re.compile(r"/bot(\d{1,20}(?::|%3a)[\w-]+)"),
    "hook": re.compile(
        r"(?:hooks\.[\w.]{1,40}|/(?:web)?hook(?:s|b2)?)/"
        r"((?=(?:[\w@-]{1,80}/){0,5}(?=[a-z_-]{0,80}\d)[\w-]{20}[\w-]{0,200}(?![\w-]|\.\w))[\w@/-]+)"
    ),
    # pydantic cuts out the middle of a long input, and with it the names that identify a secret.
    "input_value=": re.compile(r"input_value=([^\n]{0,80}?\.\.\.[^\n]{0,80}?), input_type="),
}


class Names:
    """The sensitive ``names``. Case and separators do not matter, and a name may be part of a key."""

    def __init__(self, names: Iterable[str]) -> None:
        self.names = frozenset(names)
        words = {name: re.split("[-_ ]", name.lower()) for name in sorted(self.names)}
        patterns = {name: "[-_ ]?".join(map(re.escape, parts)) for name, parts in words.items()}
        self._stems = tuple({parts[0] for parts in words.values()})
        self._assignments = [(words[name][0], pattern + _ASSIGNMENT) for name, pattern in patterns.items()]
        endings = (pattern + _ENDINGS.get(name, "s?") for name, pattern in patterns.items())
        self._key_pattern = f"(?i:{'|'.join(endings)})(?![a-z])"
        self._is_sensitive = functools.lru_cache(maxsize=4_096)(
            lambda key: any(map(_is_secret_name, self._key.finditer(key)))
        )

    @functools.cached_property
    def _key(self) -> re.Pattern[str]:
        return re.compile(self._key_pattern)

    def is_sensitive(self, key: object) -> bool:
        """Return whether ``key`` is a string that has one of the names."""
        return isinstance(key, str) and self._is_sensitive(key[-100:])

    def among(self, keys: set[object]) -> set[object]:
        """Return the sensitive ``keys``."""
        if len(keys) <= len(self._stems):
            return set(filter(self.is_sensitive, keys))
        texts = [key for key in keys if isinstance(key, str)]
        stems = filter(" ".join(texts).lower().__contains__, self._stems)
        return {key for stem in stems for key in texts if stem in key.lower() and self.is_sensitive(key)}

    def spans(self, text: str) -> list[Span]:
        """Return where ``text`` has secrets, as in `'token': 1`, `token=1`, `Cookie: 1` and `://me:1@`."""
        # A search that ignores case is ten times as slow. `lower` can change the length of other characters.
        lower = (text if text.isascii() else text.encode("ascii", "replace").decode()).lower()
        spans = list(_logins(text)) if "://" in text else []
        for sign, pattern in _OTHERS.items():
            if sign in lower:
                spans += [(*match.span(1), "") for match in pattern.finditer(lower)]
        for stem, assignment in self._assignments:
            if stem in lower:
                spans += self._assigned(text, _compiled(assignment).finditer(lower))
        return spans

    def _assigned(self, text: str, matches: Iterable[re.Match[str]]) -> Iterator[Span]:
        end = 0
        for match in matches:
            rest, quote, simple, weak = match.groups()
            if match.start() < end:
                continue
            name = self._key.match(text, match.start())
            if not _is_secret_name(name) if name else rest:
                continue
            if simple:
                start, end = match.span(3)
            else:
                start = match.end()
                if not weak:
                    end = _end_of_value(text, start)
                elif "," not in weak:
                    end = _end_after_word(text, match)
                elif pair := _value_of_pair(text, match):
                    start, end = pair.span(2)
            if end > start:
                yield start, end, quote or ""


_compiled: Final = functools.cache(re.compile)


def _is_secret_name(name: re.Match[str]) -> bool:
    """Return whether a sensitive ``name`` stands for a secret after the word that precedes it."""
    stem = name[0].lower()
    if stem not in {"key", "keys", "pass"}:
        return True
    if name[0].isupper() and name.string[name.end() : name.end() + 1].isupper():  # as in SEO_KEYWORDS
        return False
    return not _HARMLESS.search(name.string, max(name.start() - 15, 0), name.end() - (stem == "keys"))


def _value_of_pair(text: str, match: re.Match[str]) -> re.Match[str] | None:
    """Return the match of the value in `('NAME', 'value')`."""
    is_pair = _PAIR_NAME.search(text, max(match.start() - 50, 0), match.end(1))
    return _PAIR_VALUE.match(text, match.end()) if is_pair else None


def _end_after_word(text: str, match: re.Match[str]) -> int:
    """Return the end of the value after `NAME: `, `NAME = ` or `NAME `, or its start for prose or code."""
    start, name = match.end(), text[max(match.start() - 50, 0) : match.end(1)]
    if match[4] == " ":
        return _end_of_value(text, start) if not match[1] and _OPTION.search(name) else start
    value = None
    if text.startswith(_SCHEMES, start) or ("=" not in match[4] and _HEADER_NAME.search(name)):
        value = _HEADER_VALUE.match(text, start)
    elif "=" in match[4]:
        if not match[1] and not _SOURCE_LINE.search(text, max(start - 120, 0), start):
            value = _BARE_VALUE.match(text, start)
    elif not match[1]:
        if text.startswith(("'", '"'), start) and text[start + 1 : start + 2].isalnum():
            return _end_of_value(text, start)
        is_password = match[0].startswith(("passw", "passp", "pwd"))
        value = _UNLIKE_PROSE.match(text, start) or (_LAST_WORD.match(text, start) if is_password else None)
    return value.end() if value else start


def _end_of_value(text: str, start: int) -> int:
    if text.startswith(_SCHEMES, start) and (header := _HEADER_VALUE.match(text, start)):
        return header.end()
    depth, opening = 0, start + text.startswith("b", start)
    for token in _TOKEN.finditer(text, start):
        word = token[0]
        if word == "\n" or (not depth and word in ",;&)]}> "):
            return token.start()
        if word in "([{":
            depth += 1
        elif word in ")]}":
            depth -= 1
        # Stop before the quoted string is read: it may last to the end of the text.
        if not depth and token.end() > opening and _QUOTE.match(text, token.end()):
            return token.end()
    return len(text)


def _login_matches(text: str) -> Iterator[re.Match[str]]:
    if "@" in text or "..." in text:
        for match in _LOGIN.finditer(text):
            start = match.start()
            is_port = match["after_port"] in {"/", ";", ":"} and _USUAL_PORT.match(match["password"])
            if not is_port or _SERVICE.search(text, max(start - 40, 0), start):
                yield match


def _logins(text: str) -> Iterator[Span]:
    for match in _login_matches(text):
        if match["token"]:
            yield *match.span("token"), ""
        else:
            first = "user" if len(match["user"]) >= _TOKEN_AS_USER else "password"
            yield match.start(first), max(match.end("password"), match.end("more")), ""


def passwords_in(text: str) -> list[str]:
    """Return the passwords of the URLs in ``text``, as they are written."""
    return [match["password"] + (match["more"] or "") for match in _login_matches(text) if match["password"]]
