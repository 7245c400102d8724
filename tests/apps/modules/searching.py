"""Prints the scores of a model selection on 500 MB: `python -m searching local|cluster`."""

import json
import sys

import joblib
import numpy as np
from sklearn.linear_model import Ridge
from sklearn.model_selection import GridSearchCV, cross_val_score

from clusterkit.runtime.compute import host_cache
from clusterkit.runtime.joblib_backend import ClusterBackend

ROWS, COLUMNS = 250_000, 250


def main() -> None:
    vars(host_cache)["offer"] = lambda *_: None  # like a caller on another host
    random = np.random.default_rng(0)
    table = random.random((ROWS, COLUMNS))
    target = table[:, :5].sum(axis=1) + random.random(ROWS)
    is_local = sys.argv[1] == "local"
    with joblib.parallel_config("sequential" if is_local else ClusterBackend(), n_jobs=4):
        scores = [*cross_val_score(Ridge(), table, target, cv=3)]
        search = GridSearchCV(Ridge(), {"alpha": [1, 10_000]}, cv=2, refit=False).fit(table, target)
    sys.stdout.write(json.dumps([*scores, *search.cv_results_["mean_test_score"]]))


if __name__ == "__main__":
    main()
