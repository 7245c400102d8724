"""The history's running counts, so that a page's totals take the same time with any number of tasks.

Triggers keep the table up to date, so it stays right while an earlier release writes to the file.
"""

# ruff: noqa: S608 - statements are built from constants, and all values are parameters

from __future__ import annotations

from typing import Final

from clusterkit.runtime.monitor.history.selection import FAILURE, IS_CLOSED, MARKS

_KEY: Final = f"state, name, queue, error_class, {', '.join(MARKS)}"
#: A task's values for `_KEY`. Only a failure has a cause and marks.
_OF_TASK: Final = (
    f"state, name, queue, iif(state = {FAILURE} AND failed, error_class, ''),"
    f" {', '.join(f'iif(state = {FAILURE}, {mark}, 0)' for mark in MARKS.values())}"
)
_ADD: Final = f"""INSERT INTO tallies SELECT {_OF_TASK}, {{}} FROM tasks WHERE number = {{}}.number
    ON CONFLICT ({_KEY}) DO UPDATE SET tasks = tasks + excluded.tasks;"""
_SUBTRACT: Final = f"""{_ADD.format(-1, "OLD")}
    DELETE FROM tallies WHERE ({_KEY}) = (SELECT {_OF_TASK} FROM tasks WHERE number = OLD.number)
        AND NOT tasks;"""
#: It needs no version, because no release reads a table that it lacks. The first statement after the indexes
#: counts the tasks of such a release's file.
TABLE: Final = f"""
CREATE TABLE IF NOT EXISTS tallies ({_KEY}, tasks, PRIMARY KEY ({_KEY})) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS by_due ON tasks (state, updated, due, name, queue) WHERE due IS NOT NULL;
CREATE INDEX IF NOT EXISTS by_cause ON tasks (name, error_class, failed) WHERE state = {FAILURE};
CREATE INDEX IF NOT EXISTS by_closed ON tasks (state, updated) WHERE {IS_CLOSED};
INSERT INTO tallies SELECT {_OF_TASK}, count(*) FROM (SELECT 1 WHERE NOT EXISTS (SELECT * FROM tallies))
    CROSS JOIN tasks GROUP BY 1, 2, 3, 4, 5, 6, 7;
CREATE TRIGGER IF NOT EXISTS tally_insert AFTER INSERT ON tasks BEGIN {_ADD.format(1, "NEW")} END;
CREATE TRIGGER IF NOT EXISTS tally_delete BEFORE DELETE ON tasks BEGIN {_SUBTRACT} END;
CREATE TRIGGER IF NOT EXISTS tally_before_update BEFORE UPDATE ON tasks BEGIN {_SUBTRACT} END;
CREATE TRIGGER IF NOT EXISTS tally_update AFTER UPDATE ON tasks BEGIN {_ADD.format(1, "NEW")} END;
-- REPLACE fires no trigger for the row that it deletes.
CREATE TRIGGER IF NOT EXISTS tally_replace BEFORE INSERT ON tasks
    BEGIN DELETE FROM tasks WHERE number = NEW.number; END;"""
