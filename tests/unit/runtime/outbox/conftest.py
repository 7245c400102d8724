"""An empty outbox in a SQLite file."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import Engine, MetaData, create_engine

from clusterkit.runtime.outbox.database import add_tables


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path}/database")
    metadata = MetaData()
    add_tables(metadata)
    metadata.create_all(engine)
    yield engine
    engine.dispose()
