"""Print the lines of a requirements file and of the files that it includes, as pip reads them, in JSON.

`requirements.read` runs this script. It must not be imported: importing pip replaces the process's logger
class, and breaks a later import of setuptools. pip has no public parser, so pyproject.toml limits its series.
"""

import json
import sys

from pip._internal.exceptions import PipError
from pip._internal.network.session import PipSession
from pip._internal.req.req_file import RequirementsFileParser, get_line_parser


def main(file: str) -> None:
    """Print the fields of a `requirements.Line` for each line of ``file``, or exit with pip's error."""
    parser = RequirementsFileParser(PipSession(), get_line_parser(None))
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
    json.dump(lines, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1])
