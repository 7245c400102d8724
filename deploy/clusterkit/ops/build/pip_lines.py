"""Print the lines of a requirements file and of the files that it includes, as pip reads them, in JSON.

`requirements.read` runs this script. It must not be imported: importing pip replaces the process's logger
class, and breaks a later import of setuptools. pip has no public parser, so pyproject.toml limits its series.
"""

import json
import sys
from typing import Any, cast

from pip._internal.exceptions import PipError
from pip._internal.req.req_file import RequirementsFileParser, get_line_parser
lazy from pip._internal.network.session import PipSession


class _Session:
    """Creates pip's HTTP session only for an included URL. That takes longer than all the rest."""

    def get(self, url: str) -> Any:
        """Download an included file."""
        return PipSession().get(url)


class _Parser(RequirementsFileParser):
    """Also records the files that it reads, since those that only include others yield no line."""

    files: tuple[str, ...] = ()

    def _parse_file(self, filename: str, constraint: bool) -> Any:  # noqa: FBT001 - pip's signature
        self.files += (filename,)
        return super()._parse_file(filename, constraint)


def main(file: str) -> None:
    """Print a `requirements.Line` for each line of ``file``, and the files read; or exit with pip's error."""
    parser = _Parser(cast("PipSession", _Session()), get_line_parser(None))
    try:
        lines = [
            {
                "file": line.filename,
                "number": line.lineno,
                "text": (line.requirement or "").strip(),
                "hashes": [
                    f"{name}:{digest.lower()}"
                    for name, digests in (line.opts.hashes or {}).items()
                    for digest in digests
                ],
                "is_constraint": line.constraint,
            }
            for line in parser.parse(file, constraint=False)
        ]
    except (PipError, OSError, UnicodeError) as error:
        sys.exit(str(error))
    json.dump([lines, parser.files], sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1])
